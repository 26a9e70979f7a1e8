"""Discards Django's connections after an interruption, such as a time limit or KeyboardInterrupt.

Such an exception can be raised anywhere in Django or the driver. It can leave a transaction open, or a reply unread, so that every later
statement gets the previous one's reply.

Invariant: no compensation runs on an interrupted connection, and no outcome is read from one.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from quorate.interruptions import STOP_SIGNALS, InterruptionWatch, is_interruption
from quorate.sync.django_internals import forget_atomic_blocks


def may_break_connections(error: BaseException) -> bool:
    return is_interruption(error) or not isinstance(error, Exception | GeneratorExit)


def discard(connection: BaseDatabaseWrapper) -> None:
    """Closes a connection, so that its next use opens a new one. No atomic block of that connection may enclose the caller."""
    forget_atomic_blocks(connection)
    if connection.vendor == "sqlite" and connection.connection is not None:
        connection.rollback()  # Django never closes an in-memory database, and an unfinished cursor would keep a file locked.
        connection.set_autocommit(True)
    with suppress(Error):
        connection.close()


@contextmanager
def discarding_if_interrupted(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Discards the connection if the `with` block is interrupted, and raises the interruption if a database error has replaced it."""
    handled_by_caller = sys.exception()
    try:
        with InterruptionWatch(STOP_SIGNALS):
            yield
    except BaseException as error:
        original, wrappers = error, (Error, cast(Any, connection).Database.Error)
        while isinstance(original, wrappers) and (earlier := original.__context__) is not None and earlier is not handled_by_caller:
            original = earlier
        if may_break_connections(error) or may_break_connections(original):
            discard(connection)
            if not isinstance(original, wrappers):
                raise original from original.__cause__
        raise


@contextmanager
def skipping_rollback_if_interrupted(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Closes an interrupted MySQL connection inside an atomic block. PyMySQL could wait forever for the reply to that block's ROLLBACK."""
    try:
        yield
    except BaseException as error:
        if connection.vendor == "mysql" and may_break_connections(error):
            connection.close()
        raise
