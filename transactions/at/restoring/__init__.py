"""Restores the rows of a branch that rolls back, from the images in its undo record."""
