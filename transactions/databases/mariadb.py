"""MariaDB and MySQL: XA START to XA PREPARE.

In MariaDB a prepared branch stays with its connection: no other can finish it until that one has closed, though XA RECOVER lists it all the
time. So the connection's number is kept with the branch, and whoever finishes the branch from elsewhere closes that connection.
"""

import asyncio
import math
import uuid
from collections.abc import Awaitable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import Protocol, cast

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.cluster.wire.errors import BadRequest
from quorate.transactions.databases.dialect import Dialect, Failure, Send, scalar
from quorate.transactions.resources import BranchId

FAILURES = {
    1397: Failure.UNKNOWN_BRANCH,
    1205: Failure.BLOCKED,
    1213: Failure.BLOCKED,
    1146: Failure.MISSING,
    1044: Failure.FORBIDDEN,
    1142: Failure.FORBIDDEN,
    1227: Failure.FORBIDDEN,
    1053: Failure.LOST,  # the server shuts down
    1927: Failure.LOST,  # the connection was killed
}
CLIENT_ERRORS = range(2000, 3000)
"""Numbers that drivers give to errors of their own."""
ROLLBACK_ONLY = 1399
"""After a deadlock, XA END fails so; XA ROLLBACK works."""
CLOSING_S = 0.005
"""A connection that was closed frees its branch some 3 ms later."""

SAVE = (
    "SET @quorate_lock_wait = @@innodb_lock_wait_timeout, @quorate_table_wait = @@lock_wait_timeout"
    " /*M! , @quorate_idle = @@idle_transaction_timeout */"
)
RESTORE = (
    "SET innodb_lock_wait_timeout = @quorate_lock_wait, lock_wait_timeout = @quorate_table_wait"
    " /*M! , idle_transaction_timeout = @quorate_idle */"
)
"""These settings have no form that ends with the transaction, and the connection may be the application's afterwards."""


class _Cursor(Protocol):
    def execute(self, query: str) -> Awaitable[object]: ...

    def nextset(self) -> Awaitable[bool | None]: ...


class _Connection(Protocol):
    def cursor(self) -> AbstractAsyncContextManager[_Cursor]: ...


def _xid(branch: BranchId) -> str:
    """Two parts of at most 64 bytes each; joined by "-" they are the branch's name."""
    return f"'{str(branch).removesuffix(f'-{branch.branch}')}','{branch.branch}'"


class MariaDB(Dialect):
    label = "MariaDB"
    drivers = {"asyncmy": "asyncmy", "aiomysql": "aiomysql"}
    control_options = {"isolation_level": "AUTOCOMMIT"}  # without it XA COMMIT fails outside the branch's own connection
    is_prepared_bound = True
    is_rollback_durable = False
    table_options = " ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin"

    def sender(self, driver: str, connection: object) -> Send:
        async def send(statements: str) -> str:
            async with cast(_Connection, connection).cursor() as cursor:
                await cursor.execute(statements)
                while await cursor.nextset():
                    pass
            return ""

        return send

    def _failure(self, error: BaseException) -> Failure:
        number = error.args[0] if error.args else None
        if not isinstance(number, int) or number in CLIENT_ERRORS:
            return Failure.LOST
        return FAILURES.get(number, Failure.OTHER)

    async def schema(self, connection: AsyncConnection) -> str:
        name = await scalar(connection, "SELECT DATABASE()")
        if name is None:
            raise BadRequest("its address names no database: write it at the end, as in mariadb://user:password@host/name")
        return f"`{str(name).replace('`', '``')}`."

    async def check_xa(self, connection: AsyncConnection) -> None:
        probe = _xid(BranchId("0" * 16, uuid.uuid4().hex, "probe"))
        try:
            for statement in (f"XA START {probe}", f"XA END {probe}", f"XA ROLLBACK {probe}"):
                await connection.exec_driver_sql(statement)
        except DBAPIError as error:
            raise BadRequest(f"the server makes no XA transactions: {error.orig}") from None

    async def rehearse(self, connection: AsyncConnection, statement: str) -> None:
        """CREATE TABLE cannot be rolled back. To prepare a statement checks the rights that it needs."""
        await connection.execute(text("SET @quorate_statement = :statement"), {"statement": statement})
        await connection.exec_driver_sql("PREPARE quorate_statement FROM @quorate_statement")

    async def details(self, connection: AsyncConnection) -> Mapping[str, str | int]:
        """Numbers begin again when the server is restarted; with the client's address and port they are unique."""
        known = (await connection.get_raw_connection()).info
        if "quorate_details" not in known:
            client = "SELECT id, host FROM information_schema.processlist WHERE id = CONNECTION_ID()"
            number, host = (await connection.execute(text(client))).one()
            await connection.rollback()
            known["quorate_details"] = {"connection": int(number), "client": str(host)}
        return cast(Mapping[str, str | int], known["quorate_details"])

    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        seconds = max(1, math.ceil(timeout))
        waits = f"SET innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds} /*M! , idle_transaction_timeout = {seconds} */"
        level = f"SET TRANSACTION ISOLATION LEVEL {isolation}; " if isolation else ""
        await send(f"{SAVE}; {waits}; {level}{f'XA START {_xid(branch)}' if branch else 'START TRANSACTION'}")

    async def commit(self, send: Send, last: str = "") -> None:
        await send(f"{last}; COMMIT; {RESTORE}" if last else f"COMMIT; {RESTORE}")

    async def rollback(self, send: Send, branch: BranchId | None) -> None:
        if branch is None:
            await send(f"ROLLBACK; {RESTORE}")
            return
        try:
            await send(f"XA END {_xid(branch)}")
        except Exception as error:
            if not error.args or error.args[0] != ROLLBACK_ONLY:
                raise
        await send(f"XA ROLLBACK {_xid(branch)}; {RESTORE}")

    async def prepare(self, send: Send, branch: BranchId, marker: str) -> None:
        await send(f"{marker}; XA END {_xid(branch)}; XA PREPARE {_xid(branch)}")

    async def finish(self, send: Send, branch: BranchId, *, commit: bool, is_own: bool) -> None:
        await send(f"XA {'COMMIT' if commit else 'ROLLBACK'} {_xid(branch)}" + (f"; {RESTORE}" if is_own else ""))

    async def free(self, connection: AsyncConnection, details: Mapping[str, str | int]) -> None:
        number = details.get("connection")
        if isinstance(number, int):
            client = await scalar(connection, "SELECT host FROM information_schema.processlist WHERE id = :id", id=number)
            if client is not None and client == details.get("client"):
                with suppress(DBAPIError):  # gone meanwhile, or another user's: its process lets it go by itself
                    await connection.exec_driver_sql(f"KILL {number}")
        await asyncio.sleep(CLOSING_S)

    async def insert(self, connection: AsyncConnection, statement: str, parameters: Mapping[str, str | int | bytes]) -> bool:
        """Only the statement is undone when it fails. INSERT IGNORE would make drivers print a warning."""
        try:
            await connection.execute(text(statement), parameters)
        except IntegrityError:
            return False
        return True

    async def prepared(self, connection: AsyncConnection) -> list[str]:
        """Of the whole server: its databases share their branches."""
        names = []
        for _, gtrid_length, _, joined in await connection.execute(text("XA RECOVER")):
            data = joined if isinstance(joined, bytes) else str(joined).encode()
            names.append(f"{data[:gtrid_length].decode('ascii', 'replace')}-{data[gtrid_length:].decode('ascii', 'replace')}")
        return names
