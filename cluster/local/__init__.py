"""Runs a cluster of real node processes on this machine. It is used by `quorate up`, the process tests and the scripts.

`LocalCluster.create` chooses the node names, the ports and a cluster name, and writes them to `cluster.json`. `LocalCluster.open` loads an
existing cluster. All calls block, so an asynchronous test should run the slow ones with `asyncio.to_thread`.

The names in this package are imported lazily, because most commands only read `cluster.json`.
"""

lazy from quorate.cluster.local.cluster import LocalCluster as LocalCluster, call as call, identity as identity, status as status
lazy from quorate.cluster.local.directory import (
    LocalError as LocalError,
    NodeRecord as NodeRecord,
    NoLocalCluster as NoLocalCluster,
    NotReady as NotReady,
)

globals()["__all__"] = [name for name in dir() if not name.startswith("_")]  # Type checkers read the imports instead.
