"""Targets: the clusters that chaos tools and the commands `kill`, `start` and `logs` act on.

A target has endpoints, optionally a fault proxy, and optionally control of its processes. `Target` is the interface. `ComposeCluster`,
`RemoteCluster` and `quorate.cluster.local.LocalCluster` implement it.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
