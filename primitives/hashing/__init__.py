"""Consistent hashing: which node a key belongs to, so that hardly any key moves when a node comes or goes. See
docs/guides/consistent-hashing.md.

The rule: places are made by xxHash, never by Python's `hash()`, which differs from process to process.
"""
