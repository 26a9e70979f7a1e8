"""Manages Django's database connections in the worker threads that run handlers and publishers.

Django opens a connection for each thread, and closes it only around requests. Each call in a worker thread is therefore treated like a
request: a connection that is broken or too old is closed before and after the call.

Invariant: a connection that is kept despite CONN_MAX_AGE=0 is reset after each call and passes a health check before the next, so no call
can tell it from a new one.

Relies on internals of Django: a connection's `close_at` and `health_check_enabled`, which it derives from its settings. After a change:
`AttributeError`, or a connection for each call. Tested by tests/full/django/test_connections.py.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from weakref import WeakKeyDictionary, WeakSet

from django.db import close_old_connections, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from quorate.forks import after_fork
from quorate.sync.bridge.runtime import ExitStage, current_runtime

CONNECTION_AGE_S_MAX = 10.0
"""How long a worker thread reuses a connection under the default CONN_MAX_AGE=0. Connecting takes longer than a typical call, but is
negligible at this interval, and a switchover is still followed soon.
"""

_extended_until: WeakKeyDictionary[BaseDatabaseWrapper, float] = WeakKeyDictionary()
"""The `close_at` that `_reset_for_reuse` has set. Django replaces it whenever it connects."""
_idle: WeakSet[BaseDatabaseWrapper] = WeakSet()
"""The persistent connections of the worker threads that are not running a call."""


@contextmanager
def managing_connections() -> Iterator[None]:
    """Wraps one call in a worker thread. It must not be used in an application's thread, whose connections may be in use."""
    _idle.difference_update(connections.all(initialized_only=True))
    reset_queries()  # With DEBUG, Django records every query until the next request.
    close_old_connections()
    try:
        yield
    finally:
        for connection in connections.all(initialized_only=True):
            _reset_for_reuse(connection)
        close_old_connections()
        if kept := [each for each in connections.all(initialized_only=True) if each.connection is not None]:
            _idle.update(kept)
            current_runtime().close_at_exit(ExitStage.CONNECTIONS, __name__, partial(asyncio.to_thread, close_idle_connections))


def _reset_for_reuse(connection: BaseDatabaseWrapper) -> None:
    """Makes a PostgreSQL connection like a new one, and keeps it. Connecting to the other databases is cheap, and they have no such reset.

    A connection from a pool is left alone. So is one of another package's backend, which might have a pool or state of its own.
    """
    settings = connection.settings_dict
    is_default = settings["CONN_MAX_AGE"] == 0 and settings["ENGINE"].startswith("django.") and not settings["OPTIONS"].get("pool")
    if not is_default or connection.vendor != "postgresql" or connection.connection is None or connection.close_at is None:
        return
    try:
        with connection.connection.cursor() as cursor:
            cursor.execute("DISCARD ALL")  # This fails if the call has left a transaction open.
        connection.init_connection_state()
        connection_created.send(sender=type(connection), connection=connection)
    except Exception:
        connection.close()
        return
    if connection.close_at != _extended_until.get(connection):
        connection.close_at = _extended_until[connection] = connection.close_at + CONNECTION_AGE_S_MAX
        connection.health_check_enabled = True


def close_idle_connections() -> None:
    """Closes the connections that worker threads have kept. PostgreSQL cannot drop a test database while they are open."""
    while _idle:
        connection = _idle.pop()
        connection.inc_thread_sharing()
        try:
            connection.close()
        finally:
            connection.dec_thread_sharing()


after_fork(_idle.clear)
