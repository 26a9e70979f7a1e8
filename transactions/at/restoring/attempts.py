"""Runs one part of an undo in a savepoint, and separates failures that a retry can cure from those that it cannot."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from quorate.errors import BadRequest
from quorate.transactions.at.capturing.capture import Capture


class NotRestored(Exception):
    """Rows cannot be restored, now or later. The message is the reason."""


@contextmanager
def attempt(capture: Capture) -> Iterator[None]:
    """Runs the block in a savepoint. Any failure that would recur on a retry is rolled back and raised as NotRestored."""
    sql = capture.sql
    sql.execute("SAVEPOINT quorate_attempt")
    try:
        yield
    except (NotRestored, BadRequest, sql.connection.dialect.loaded_dbapi.Error) as error:
        if not isinstance(error, NotRestored | BadRequest) and capture.images.is_transient(error):
            raise
        capture.audit.stop()
        sql.execute("ROLLBACK TO SAVEPOINT quorate_attempt")
        sql.execute("RELEASE SAVEPOINT quorate_attempt")
        raise NotRestored(_message_of(error)) from None
    finally:
        sql.values = []
    sql.execute("RELEASE SAVEPOINT quorate_attempt")


def _message_of(error: Any) -> str:
    """Returns the first line of a driver's error, without the error number."""
    error = error.__cause__ or error
    return str(error.args[1] if len(error.args) == 2 else error).strip().partition("\n")[0] or type(error).__name__
