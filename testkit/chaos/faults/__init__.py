"""Parses faults, injects them into a live cluster, and heals them."""
