"""The storage backends for locks and other shared primitives: a Quorate cluster, process memory, Redis and ZooKeeper."""
