"""Keeps pooled connections of another process, or of an event loop that has been closed, out of use.

An application that uses its engine while it is imported, for example with `asyncio.run` under `gunicorn --preload`, leaves such connections
in the pool. Workers that shared one would mix their statements on its socket. Source: SQLAlchemy's manual, "Using Connection Pools with
Multiprocessing or os.fork()".
"""

import asyncio
import os
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.engine import Engine
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, StaticPool

OWNER = "quorate_owner"
"""The key in a connection's `info` for the process id and the event loop that opened it."""

_of_parent: list[object] = []
"""Connections inherited from the parent process, at most one pool's worth for each engine. Finalizing one would close it for the parent."""
_watched: WeakSet[Engine] = WeakSet()


def replace_inherited_connections(engine: AsyncEngine) -> None:
    """Makes the engine's pool open a new connection in place of an inherited one. A second call for the same engine changes nothing."""
    if isinstance(engine.pool, StaticPool):
        return  # The only connection may hold an in-memory database.
    if engine.sync_engine in _watched:
        return
    _watched.add(engine.sync_engine)
    declared_by = _current_owner()  # It stands for the owner of the connections that are in the pool already.

    @event.listens_for(engine.sync_engine, "connect")
    def on_connect(connection: object, entry: ConnectionPoolEntry) -> None:
        entry.info[OWNER] = _current_owner()

    @event.listens_for(engine.sync_engine, "checkout")
    def on_checkout(connection: object, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
        pid, loop = entry.info.get(OWNER, declared_by)
        if pid != os.getpid():
            _of_parent.append(connection)
        elif loop is not None and not loop.is_closed():
            return
        entry.dbapi_connection = proxy.dbapi_connection = None  # type: ignore[misc]  # The pool must not try to close it.
        raise DisconnectionError("this connection was opened by another process or event loop")


def _current_owner() -> tuple[int, asyncio.AbstractEventLoop | None]:
    try:
        return os.getpid(), asyncio.get_running_loop()
    except RuntimeError:
        return os.getpid(), None
