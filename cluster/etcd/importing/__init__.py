"""Copies the keys of a running etcd into a key-value group, for `quorate import`.

An import has two steps. `planning` reads etcd at one revision through `source`, compares it with the group, and saves the necessary
changes. `writing` then applies them. Nothing is written until everything has been read and checked. A conflict, an oversized key or a
compaction in etcd therefore never leaves a partial copy behind.
"""
