"""Makes commits on Django's connections as durable as those of Quorate's own dialects. See docs/guides/transactions/durability.md."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db.backends.base.base import BaseDatabaseWrapper

from quorate.errors import Refused
from quorate.transactions.sql.mariadb import FLUSH_LOG, NOT_DURABLE
from quorate.transactions.sql.postgresql import COMMIT_DURABLY
from quorate.transactions.sql.sqlite import EXTRA, SETTINGS, check_journal_mode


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


def exists_durably(connection: BaseDatabaseWrapper, query: str, parameters: tuple[str | int, ...]) -> bool:
    """Returns True if the query finds a row. In the same round trip, makes the coming commit durable on a database server.

    It must be the transaction's last statement. Raises Refused if the server's settings do not allow a durable commit.
    """
    setting = {"postgresql": COMMIT_DURABLY, "mysql": FLUSH_LOG}.get(connection.vendor, "NULL")
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT EXISTS ({query}), {setting}", parameters)
        exists, value = cursor.fetchone()
    if value == 0:
        raise Refused(NOT_DURABLE)
    return bool(exists)
