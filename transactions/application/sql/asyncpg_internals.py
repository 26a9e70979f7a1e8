"""The private member of asyncpg that Quorate sets in versions before 0.32.

`session.stream()` needs a cursor, and those versions refuse to open one in a transaction that they have not begun themselves. A connection
has `__slots__`, so the assignment raises AttributeError if the member does not exist.

Relies on internals of asyncpg: `_top_xact`, only before version 0.32, which an application can have if it does not install the
`transactions` extra. After a change: `AttributeError`. Tested by tests/integration/transactions/sql/test_library_internals.py.
"""

from functools import cache
from typing import Any

from quorate.transactions.application.sql.dialect import Send


@cache
def _is_old() -> bool:
    from importlib.metadata import version

    return tuple(map(int, version("asyncpg").split(".")[:2])) < (0, 32)


def asyncpg_sender(connection: Any) -> Send:
    """Returns a `Send` function after which asyncpg knows whether a transaction is open."""

    async def send(statements: str) -> str:
        try:
            return str(await connection.execute(statements))
        finally:
            connection._top_xact = connection.transaction() if not connection.is_closed() and connection.is_in_transaction() else None

    return send if _is_old() else connection.execute
