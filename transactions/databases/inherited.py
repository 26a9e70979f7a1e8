"""Keeps pooled connections of another process, or of an event loop that has been closed, out of use.

An application that uses its engine while it is imported, for example with `asyncio.run` under `gunicorn --preload`, leaves such connections
in the pool. Workers that shared one would mix their statements on its socket. Source: SQLAlchemy's manual, "Using Connection Pools with
Multiprocessing or os.fork()".
"""

import asyncio
import os

from sqlalchemy import event
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, StaticPool

OWNER = "quorate_owner"
"""The key in a connection's `info` for the process id and the event loop that opened it."""

_of_parent: list[object] = []
"""Connections inherited from the parent process, at most one pool's worth for each engine. Finalizing one would close it for the parent."""


def replace_inherited_connections(engine: AsyncEngine) -> None:
    """Makes the engine's pool open a new connection in place of an inherited one. A second call for the same engine changes nothing."""
    if isinstance(engine.pool, StaticPool):
        return  # The only connection may hold an in-memory database.
    if not event.contains(engine.sync_engine, "checkout", _on_checkout):
        event.listen(engine.sync_engine, "checkout", _on_checkout)


def _on_checkout(connection: object, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
    pid, loop = entry.info.setdefault(OWNER, (os.getpid(), asyncio.get_running_loop()))
    if pid != os.getpid():
        _of_parent.append(connection)
    elif not loop.is_closed():
        return
    entry.dbapi_connection = proxy.dbapi_connection = None  # type: ignore[misc]  # The pool must not try to close it.
    raise DisconnectionError("this connection was opened by another process or event loop")
