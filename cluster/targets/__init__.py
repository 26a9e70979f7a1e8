"""Targets: the clusters that chaos tools and the commands `kill`, `start` and `logs` act on.

A target has endpoints, optionally a fault proxy, and optionally control of its processes. `Target` is the interface. `ComposeCluster`,
`RemoteCluster` and `quorate.cluster.local.LocalCluster` implement it.
"""

lazy from quorate.cluster.targets.compose import ComposeCluster as ComposeCluster
lazy from quorate.cluster.targets.records import Capability as Capability, Process as Process
lazy from quorate.cluster.targets.remote import RemoteCluster as RemoteCluster
lazy from quorate.cluster.targets.target import Target as Target

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
