"""The checks of a chaos run and the verdict derived from them."""
