"""Manages Django's database connections in the worker threads that run handlers and publishers.

Django opens a connection for each thread, and closes it only around requests. Each call in a worker thread is therefore treated like a
request: a connection that is broken or older than CONN_MAX_AGE is closed before and after the call.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

from django.db import close_old_connections, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from quorate.forks import after_fork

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
        close_old_connections()
        _idle.update(each for each in connections.all(initialized_only=True) if each.connection is not None)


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
