"""The checks of a chaos run, and the verdict that follows from them."""
