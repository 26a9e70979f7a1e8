"""Restores the rows of a branch that rolls back, from the images in its undo record.

rollback.py finds the record, undo.py chooses the rows and their order, and writer.py writes them back and verifies them.
"""
