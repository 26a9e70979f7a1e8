"""A cluster of real node processes on this machine: used by `quorate up`, the process tests and the scripts.

    with LocalCluster.create(tmp_path, settings={"timing": {"lease_ms": 200}}) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.kill(cluster.wait_leader())       # kill -9
        ...                                       # connect(cluster.endpoints)

`create` chooses names, ports and a cluster id, and writes cluster.json and one configuration file per node; `open` loads them again.
Leaving the `with` block kills every node; the directory stays, for its logs, unless `destroy` is called. All calls block; an async test
calls the slow ones through `asyncio.to_thread`."""

from importlib import import_module
from typing import TYPE_CHECKING

from quorate.cluster.local.directory import LocalError, NodeRecord, NoLocalCluster, NotReady

if TYPE_CHECKING:
    from quorate.cluster.client.probe import call, identity, status
    from quorate.cluster.local.cluster import LocalCluster

__all__ = [
    "LocalCluster",
    "LocalError",
    "NoLocalCluster",
    "NodeRecord",
    "NotReady",
    "call",
    "identity",
    "status",
]

if not TYPE_CHECKING:  # To a type checker, a module with __getattr__ has every name, even a mistyped one.
    _MODULES = {"LocalCluster": "local.cluster", "call": "client.probe", "identity": "client.probe", "status": "client.probe"}

    def __getattr__(name: str) -> object:
        """Imports a name on first use: most commands only read cluster.json."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"quorate.cluster.{_MODULES[name]}"), name)
