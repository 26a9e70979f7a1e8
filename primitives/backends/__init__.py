"""The backends of shared primitives: the keys of a Quorate cluster, this process (memory.py), Redis and ZooKeeper."""
