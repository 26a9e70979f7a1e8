"""Support for the tests of applications: an in-process cluster, the pytest fixture `quorate_cluster`, and a mixin for unittest and Django.

pytest imports this package in every project that has Quorate installed, so its names are imported on first use.
"""

lazy from quorate.testing.cluster import InProcessCluster as InProcessCluster
lazy from quorate.testing.mixin import ClusterMixin as ClusterMixin
lazy from quorate.testing.transactions import SimulatedCrash as SimulatedCrash

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
