"""Runs a cluster of real node processes on this machine. It is used by `quorate up`, the process tests and the scripts.

`LocalCluster.create` chooses the node names, the ports and a cluster name, and writes them to `cluster.json`. `LocalCluster.open` loads an
existing cluster. All calls block, so an asynchronous test should run the slow ones with `asyncio.to_thread`.

The names in this package are imported lazily, because most commands only read `cluster.json`.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
