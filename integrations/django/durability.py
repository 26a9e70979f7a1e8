"""Makes commits on Django's connections as durable as those of Quorate's own dialects. See docs/guides/transactions/durability.md."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, cast

from django.db import Error, OperationalError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from quorate.django.interruptions import discard
from quorate.errors import own_refusal
from quorate.transactions.application.sql.dialect import Failure, ReadOnlyServer
from quorate.transactions.application.sql.mariadb import FLUSH_LOG, NOT_DURABLE
from quorate.transactions.application.sql.postgresql import COMMIT_DURABLY, Unacknowledged, requiring_acknowledgement
from quorate.transactions.application.sql.sqlite import EXTRA, SETTINGS, check_journal_mode
from quorate.transactions.application.sql.urls import DIALECTS


@contextmanager
def flushing(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Makes SQLite flush the commits of the `with` block to disk. It must be entered outside any transaction."""
    if connection.vendor != "sqlite":
        yield
        return
    with connection.cursor() as cursor:
        synchronous, journal_mode, file = cursor.execute(SETTINGS).fetchone()
        check_journal_mode(journal_mode, file)
        cursor.execute(f"PRAGMA synchronous = {EXTRA}")
    try:
        yield
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"PRAGMA synchronous = {synchronous}")


@contextmanager
def acknowledged(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Raises OperationalError unless a writable primary acknowledges the block's commit. It must be entered outside any transaction.

    After a read-only error, the connection is closed, because a persistent connection would stay on the old primary.
    """
    connection.cursor().close()  # This connects and runs any pending health check, which can replace the driver's connection.
    driver = cast(Any, connection).Database.__name__
    try:
        with requiring_acknowledgement(driver, connection.connection) if connection.vendor == "postgresql" else nullcontext():
            yield
    except Unacknowledged as error:
        raise OperationalError(str(error)) from error
    except Error as error:
        if DIALECTS[connection.vendor].failure(error.__cause__ or error) is Failure.READ_ONLY:
            with suppress(Exception):
                connection.connection.close()  # Django would return an open connection to its pool.
            discard(connection)
        raise


def write_proof(connection: BaseDatabaseWrapper, statements: list[str]) -> None:
    """Makes what the atomic block has read evidence once it commits. See transactions/application/sql/evidence.py."""
    with transaction.mark_for_rollback_on_error(connection.alias), connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def exists_durably(connection: BaseDatabaseWrapper, query: str, parameters: tuple[str | int, ...]) -> bool:
    """Returns True if the query finds a row. In the same round trip, makes the coming commit durable on a database server.

    It must follow the application's last statement. Raises Refused if the server's settings do not allow a durable commit.
    """
    setting = {"postgresql": COMMIT_DURABLY, "mysql": FLUSH_LOG}.get(connection.vendor, "NULL")
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT EXISTS ({query}), {setting}, {DIALECTS[connection.vendor].read_only_condition}", parameters)
        exists, value, is_read_only = cursor.fetchone()
    if is_read_only:
        cause = ReadOnlyServer()
        raise OperationalError(str(cause)) from cause
    if value == 0:
        raise own_refusal(NOT_DURABLE)
    return bool(exists)
