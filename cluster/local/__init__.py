"""Runs a cluster of real node processes on this machine. It is used by `quorate up`, the process tests and the scripts.

`LocalCluster.create` chooses the node names, the ports and a cluster name, and writes them to `cluster.json`. `LocalCluster.open` loads an
existing cluster. All calls block, so an asynchronous test should run the slow ones with `asyncio.to_thread`.

The names in this package are imported lazily, because most commands only read `cluster.json`.
"""

lazy from quorate.cluster.client.probe import call as call, identity as identity, status as status
lazy from quorate.cluster.local.cluster import LocalCluster as LocalCluster
lazy from quorate.cluster.local.directory import NodeRecord as NodeRecord, NoLocalCluster as NoLocalCluster
lazy from quorate.cluster.targets.records import LocalError as LocalError, NotReady as NotReady

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
