"""The lock backend on ZooKeeper."""
