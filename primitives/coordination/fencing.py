"""Fencing for the rows of a SQL database, through SQLAlchemy or Django.

Invariant: after a claim, the rows carry the caller's token and stay locked until its transaction ends. An earlier holder has either
committed before the claim or fails its own claim. A token that is stored only with the final write would let a paused holder write between
the next holder's read and write.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_instance
from quorate.primitives.errors import LockLost

if TYPE_CHECKING:
    from sqlalchemy import Connection

NO_TRANSACTION = "claim_token needs an open transaction, because the rows must stay locked until your writes commit"


async def claim_token(rows: Any, *, token: int, on: Any = None, column: str = "fence") -> None:
    """Stores a fencing token in database rows, and locks them until the transaction ends. Call it before the transaction reads anything.

    Args:
        rows: The rows that the lock protects: a SQLAlchemy `select` from one table or, in `quorate.sync`, also a Django `QuerySet`.
        token: The `token` of a grant, a term or a job.
        on: The SQLAlchemy session or connection. A `QuerySet` needs none.
        column: The name of the 64-bit integer column that stores the token.

    Raises:
        LockLost: A later holder has claimed one of the rows. Let the exception roll the transaction back.
        BadRequest: No row matches, the column cannot store the token, or the connection is in autocommit mode.
    """
    if not hasattr(on, "run_sync"):
        raise BadRequest(f"`on` must be an AsyncSession or an AsyncConnection, got {on!r:.80}; otherwise, use `quorate.sync.claim_token`")
    await on.run_sync(lambda plain: claim(rows, token, plain, column))


def claim(rows: Any, token: int, on: Any, column: str) -> None:
    check_instance("token", token, int, "an integer, such as grant.token")
    stored = _claim_in_django(rows, token, column) if hasattr(rows, "select_for_update") else _claim_in_sqlalchemy(rows, token, on, column)
    if not stored:
        raise BadRequest("claim_token found no row, so nothing is protected; insert the row first")
    if (newest := max(each or 0 for each in stored)) > token:
        raise LockLost(f"token {token} is stale, because a later holder has claimed the rows with token {newest}")
    if set(stored) != {token}:
        raise BadRequest(f"the column {column} has not stored token {token} in all rows; make it a BIGINT, and select the rows by key")


def _claim_in_django(rows: Any, token: int, column: str) -> Sequence[int | None]:
    from django.db import transaction

    locking = rows.select_for_update()  # This also routes the query to the database for writes.
    if transaction.get_autocommit(locking.db):
        raise BadRequest(f"{NO_TRANSACTION}; call it inside `transaction.atomic(using={locking.db!r})`")
    rows.exclude(**{f"{column}__gt": token}).update(**{column: token})
    return list(locking.values_list(column, flat=True))


def _claim_in_sqlalchemy(rows: Any, token: int, on: Any, column: str) -> Sequence[int | None]:
    from sqlalchemy import Connection, Select, Table, func, inspect, select, true
    from sqlalchemy.orm import Session, scoped_session

    check_instance("rows", rows, Select, "a SQLAlchemy select or a Django QuerySet")
    check_instance("on", on, Connection | Session | scoped_session, "a synchronous SQLAlchemy session or connection")
    tables, condition = rows.get_final_froms(), true() if rows.whereclause is None else rows.whereclause
    if len(tables) != 1 or not isinstance(table := tables[0], Table) or column not in table.c:
        raise BadRequest(f"rows must select from one table that has the column {column}, as in select(Account.id).where(Account.id == 1)")
    connection, fence = on, table.c[column]
    if not isinstance(on, Connection):
        on.flush()
        connection = on.connection(bind_arguments={"clause": rows})
        for loaded in on:
            if table in inspect(loaded).mapper.tables:
                on.expire(loaded)  # The session would otherwise return what it read before the claim.
    connection.execute(table.update().where(condition, func.coalesce(fence, 0) <= token).values({fence: token}))
    if not _is_in_transaction(connection):
        raise BadRequest(f"{NO_TRANSACTION}; do not use the isolation level AUTOCOMMIT")
    return list(connection.scalars(select(fence).where(condition).with_for_update()))


def _is_in_transaction(connection: "Connection") -> bool:
    """Asks the database, because SQLAlchemy reports a transaction in autocommit mode too."""
    from sqlalchemy.exc import DBAPIError

    if connection.dialect.name == "sqlite":
        driver: Any = connection.connection.driver_connection
        return bool(driver.in_transaction)
    try:
        connection.begin_nested().commit()
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return False
    return True
