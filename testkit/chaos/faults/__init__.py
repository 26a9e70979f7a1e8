"""The faults of a live cluster: their syntax, their injection and their repair."""
