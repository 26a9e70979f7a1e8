"""Consistent hashing, which maps keys to nodes so that few keys move when a node is added or removed.

Positions are computed with xxHash and never with Python's `hash()`, which differs between processes. See docs/guides/consistent-hashing.md.
"""
