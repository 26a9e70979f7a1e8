"""The lock backend on the keys of a Quorate cluster."""
