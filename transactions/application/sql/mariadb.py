"""The dialect for MariaDB and MySQL, which uses XA START and XA PREPARE.

In MariaDB, a prepared branch stays bound to its connection. XA RECOVER lists the branch, but no other connection can finish it until that
connection has closed. The connection id is therefore stored with the branch, and a process that finishes the branch from elsewhere kills
that connection first.
"""

import asyncio
import math
import uuid
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, closing, suppress
from typing import Protocol, cast

from sqlalchemy import text
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, own_refusal
from quorate.sql_engines import root
from quorate.transactions.application.sql.dialect import ENDED_UNSEEN, Dialect, Durability, Failure, ReadOnlyServer, Send, scalar
from quorate.transactions.application.sql.statements import Routine, mysql_ending
from quorate.transactions.application.sql.visibility import check_independent
from quorate.transactions.model.resources import BranchId

FAILURES = {
    1397: Failure.UNKNOWN_BRANCH,
    1020: Failure.BLOCKED,  # With innodb_snapshot_isolation, a row has changed since the transaction's snapshot.
    1205: Failure.BLOCKED,
    1213: Failure.BLOCKED,
    3572: Failure.BLOCKED,  # MySQL returns this for NOWAIT.
    1146: Failure.MISSING,
    1044: Failure.FORBIDDEN,
    1142: Failure.FORBIDDEN,
    1143: Failure.FORBIDDEN,
    1227: Failure.FORBIDDEN,
    1792: Failure.READ_ONLY,
    1836: Failure.READ_ONLY,
    1053: Failure.LOST,  # The server is shutting down.
    1927: Failure.LOST,  # The connection was killed.
    4031: Failure.LOST,  # MySQL closed the connection after wait_timeout.
}
CLIENT_ERRORS = range(2000, 3000)
"""The error numbers that drivers use for client-side errors."""
ROLLED_BACK = (1399, 1402, 1613, 1614)
"""The error numbers that XA END returns if the server has already rolled the branch back, for example after a deadlock.

XA ROLLBACK is still needed after these errors.
"""
NO_SAVEPOINT = 1305
INCOMPLETE_ROLLBACK = "Warning 1196 "
"""The prefix of the SHOW WARNINGS row after a rollback that could not undo every change."""
RECOVER_FAILED = 1401
"""MySQL's error for XA RECOVER without the privilege XA_RECOVER_ADMIN."""
XA_VERSIONS_MIN = {"MariaDB": (10, 5, 2), "MySQL": (5, 7, 7)}
"""The minimum versions for XA. Older servers roll a prepared branch back when its connection closes."""
TIMEOUT_S_MAX = 31_536_000
"""The largest value of lock_wait_timeout and of the idle timeouts."""
KILL_WAIT_S = 0.005
"""How long to wait after killing a connection. The server releases the connection's branch about 3 ms after the kill."""

SAVE = (
    "SET @quorate_lock_wait = @@innodb_lock_wait_timeout, @quorate_table_wait = @@lock_wait_timeout"
    " /*M! , @quorate_idle = @@idle_transaction_timeout */ /*!50700 , @quorate_idle = @@wait_timeout */"
)
RESTORE = (
    "SET innodb_lock_wait_timeout = @quorate_lock_wait, lock_wait_timeout = @quorate_table_wait"
    " /*M! , idle_transaction_timeout = @quorate_idle */ /*!50700 , wait_timeout = @quorate_idle */"
)
"""The statement that restores the session's timeouts.

The timeouts cannot be scoped to a transaction, and the application might use the connection next. MySQL has no idle_transaction_timeout, so
wait_timeout is used instead. Only MariaDB runs /*M! comments, and only MySQL runs /*!50700 comments.
"""
FLUSH_LOG = "@@innodb_flush_log_at_trx_commit"
NOT_DURABLE = (
    "innodb_flush_log_at_trx_commit is 0, so a crash of the server would lose commits that Quorate has reported. As an administrator, "
    "run SET GLOBAL innodb_flush_log_at_trx_commit = 1, and change the option file too"
)
REQUIRE_DURABILITY = f"SET completion_type = IF({FLUSH_LOG} = 0, 'quorate_not_durable', @@completion_type)"
"""A statement that fails if commits are not written to the redo log, and has no effect otherwise.

The setting is global and can change at any time, so the statement precedes each commit in the same round trip. It assigns an invalid value,
because MySQL allows a conditional SIGNAL only in stored programs.
"""
IS_READ_ONLY = "CONCAT(@@read_only) NOT IN ('0', 'OFF')"
REQUIRE_WRITABLE = f"SET completion_type = IF({IS_READ_ONLY}, 'quorate_read_only', @@completion_type)"
"""A statement that fails on a read-only server, which would otherwise accept the writes of a user with administrative privileges."""
WRONG_VALUE = 1231
PREVENTED_BY_OPTION = 1290
"""The error for read_only and super_read_only, but also for unrelated options. The message names the option in every language."""
SEMI_SYNCHRONOUS = "SHOW GLOBAL VARIABLES WHERE variable_name IN ('rpl_semi_sync_master_enabled', 'rpl_semi_sync_master_wait_point')"
WITNESS = "quorate_begun"
"""The name of a savepoint that is set when a local transaction begins.

If the savepoint is missing at commit time, the server has ended that transaction and has silently begun another one.
"""


class _Cursor(Protocol):
    description: object

    def fetchall(self) -> Awaitable[Sequence[Sequence[object]]]: ...

    def execute(self, query: str) -> Awaitable[object]: ...

    def nextset(self) -> Awaitable[bool | None]: ...


class _Connection(Protocol):
    def cursor(self) -> AbstractAsyncContextManager[_Cursor]: ...

    def get_transaction_status(self) -> bool: ...


def _xid(branch: BranchId) -> str:
    """Returns the XID as two parts of at most 64 bytes each. Joining them with "-" gives the branch id."""
    return f"'{str(branch).removesuffix(f'-{branch.branch}')}','{branch.branch}'"


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '``')}`"


def _number(error: BaseException) -> object:
    return error.args[0] if error.args else None


def _is_witness_missing(error: BaseException) -> bool:
    return _number(error) == NO_SAVEPOINT and WITNESS in str(error)


async def _send_durably(send: Send, statements: str, *, has_written: bool = True) -> None:
    checks = f"{REQUIRE_DURABILITY}; {REQUIRE_WRITABLE}" if has_written else REQUIRE_DURABILITY
    try:
        await send(f"{checks}; {statements}")
    except Exception as error:
        if _number(error) == WRONG_VALUE and "quorate_not_durable" in str(error):
            raise own_refusal(NOT_DURABLE) from None
        if _number(error) == WRONG_VALUE and "quorate_read_only" in str(error):
            raise ReadOnlyServer from None
        raise


async def _roll_back(send: Send, statements: str) -> str:
    if INCOMPLETE_ROLLBACK in await send(f"{statements}; SHOW WARNINGS; {RESTORE}"):
        return "its writes to non-transactional tables, such as MyISAM, Aria or MEMORY tables, could not be rolled back"
    return ""


class MariaDB(Dialect):
    label = "MariaDB"
    control_options = {"isolation_level": "AUTOCOMMIT"}  # Otherwise XA COMMIT fails on other connections.
    is_prepared_bound = True
    is_rollback_durable = False
    read_only_condition = IS_READ_ONLY
    without_snapshot = " LOCK IN SHARE MODE"
    table_options = " ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin"

    def sender(self, driver: str, connection: object) -> Send:
        async def send(statements: str) -> str:
            async with cast(_Connection, connection).cursor() as cursor:
                await cursor.execute(statements)
                rows = ""
                while await cursor.nextset():
                    if cursor.description:
                        rows = "\n".join(" ".join(map(str, row)) for row in await cursor.fetchall())
            return rows

        return send

    def has_left_transaction(self, driver: str, connection: object) -> bool:
        return not cast(_Connection, connection).get_transaction_status()

    async def refresh_status(self, send: Send) -> None:
        await send("DO 0")  # An error packet carries no status flags.

    def ending(self, connection: Connection, sql: str, *, is_branch: bool) -> str | None:
        def definition_of(routine: Routine) -> str:
            """Returns the body of a stored procedure, or an empty string if the database user lacks the privilege to read it."""
            if is_branch:  # Inside XA the server itself refuses to commit.
                return ""
            check_independent(sql, "Quorate reads a procedure's definition before its call", "pass the value in a variable or a parameter")
            with closing(connection.connection.cursor()) as cursor:
                cursor.execute(
                    "SELECT routine_definition FROM information_schema.routines "
                    "WHERE routine_schema = COALESCE(%s, DATABASE()) AND routine_name = %s AND routine_type = 'PROCEDURE'",
                    routine,
                )
                return "; ".join(definition or "" for (definition,) in cursor.fetchall())

        return mysql_ending(sql, definition_of)

    def product(self, connection: AsyncConnection) -> str:
        return "MariaDB" if getattr(connection.dialect, "is_mariadb", False) else "MySQL"

    async def grantee(self, connection: AsyncConnection) -> str:
        user, _, host = str(await scalar(connection, "SELECT CURRENT_USER()")).rpartition("@")
        return f"{_quoted(user)}@{_quoted(host)}"

    async def missing_xa_grants(self, connection: AsyncConnection) -> list[str]:
        try:
            await connection.exec_driver_sql("XA RECOVER")
        except DBAPIError as error:
            if _number(root(error)) != RECOVER_FAILED and self.failure(error) is not Failure.FORBIDDEN:
                raise
            return [f"GRANT XA_RECOVER_ADMIN ON *.* TO {await self.grantee(connection)}"]
        return []

    def _failure(self, error: BaseException) -> Failure:
        number = _number(error)
        if not isinstance(number, int) or number in CLIENT_ERRORS:
            return Failure.LOST
        if number == PREVENTED_BY_OPTION and "read-only" in str(error).replace("_", "-"):
            return Failure.READ_ONLY
        return FAILURES.get(number, Failure.OTHER)

    async def schema(self, connection: AsyncConnection) -> str:
        name = await scalar(connection, "SELECT DATABASE()")
        if name is None:
            raise BadRequest("the URL has no database name; add it at the end, as in mariadb://user:password@host/name")
        return f"{_quoted(str(name))}."

    async def durability(self, connection: AsyncConnection) -> Durability:
        flush, has_binlog, sync = (await connection.execute(text(f"SELECT {FLUSH_LOG}, @@log_bin, @@sync_binlog"))).one()
        if flush == 0:
            raise BadRequest(NOT_DURABLE)
        if any(value == "OFF" for _, value in await connection.execute(text("SHOW GLOBAL STATUS LIKE 'Innodb_redo_log_enabled'"))):
            raise BadRequest("the redo log is disabled, so a crash would lose the database. Run ALTER INSTANCE ENABLE INNODB REDO_LOG")
        settings = f"innodb_flush_log_at_trx_commit = {flush}, " + (f"sync_binlog = {sync}" if has_binlog else "no binary log")
        semi_synchronous = {value for _, value in await connection.execute(text(SEMI_SYNCHRONOUS))}
        if self.product(connection) == "MariaDB" and semi_synchronous == {"ON", "AFTER_COMMIT"}:
            settings += "; a failover can lose prepared XA branches unless you set rpl_semi_sync_master_wait_point = AFTER_SYNC"
        # Crash recovery rolls back a transaction that is missing from the binary log.
        needed = ["innodb_flush_log_at_trx_commit = 1"] * (flush == 2) + ["sync_binlog = 1"] * bool(has_binlog and sync != 1)
        return Durability(settings, f"set {' and '.join(needed)}" if needed else "")

    async def check_xa(self, connection: AsyncConnection) -> None:
        product, version = self.product(connection), connection.dialect.server_version_info or ()
        if version < XA_VERSIONS_MIN[product]:
            found, needed = (".".join(map(str, each[:3])) for each in (version, XA_VERSIONS_MIN[product]))
            raise BadRequest(
                f'{product} {found} rolls a prepared transaction back when its connection closes, so mode="xa" needs {needed} or newer. '
                'Upgrade the server, or use mode="at" or "local"'
            )
        probe = _xid(BranchId("0" * 16, uuid.uuid4().hex, "probe"))
        try:
            for statement in (f"XA START {probe}", f"XA END {probe}", f"XA ROLLBACK {probe}"):
                await connection.exec_driver_sql(statement)
        except DBAPIError as error:
            raise BadRequest(f"the server does not support XA transactions: {error.orig}") from None

    async def dry_run(self, connection: AsyncConnection, statement: str) -> None:
        """Checks the user's privileges by preparing the statement without executing it. Executing it is not an option, because CREATE TABLE
        cannot be rolled back.
        """
        await connection.execute(text("SET @quorate_statement = :statement"), {"statement": statement})
        await connection.exec_driver_sql("PREPARE quorate_statement FROM @quorate_statement")

    async def details(self, connection: AsyncConnection) -> Mapping[str, str | int]:
        """Returns the connection id and the client's address and port.

        The id alone does not identify a connection, because ids are reused after a server restart.
        """
        known = (await connection.get_raw_connection()).info
        if "quorate_details" not in known:
            client = "SELECT id, host FROM information_schema.processlist WHERE id = CONNECTION_ID()"
            number, host = (await connection.execute(text(client))).one()
            await connection.rollback()
            known["quorate_details"] = {"connection": int(number), "client": str(host)}
        return cast(Mapping[str, str | int], known["quorate_details"])

    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        seconds = max(1, math.ceil(min(timeout, TIMEOUT_S_MAX)))
        idle = f"/*M! , idle_transaction_timeout = {seconds} */ /*!50700 , wait_timeout = {seconds} */"
        waits = f"SET innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds} {idle}"
        level = f"SET TRANSACTION ISOLATION LEVEL {isolation}; " if isolation else ""
        start = f"XA START {_xid(branch)}" if branch else f"START TRANSACTION; SAVEPOINT {WITNESS}"
        await send(f"{SAVE}; {waits}; {level}{start}")

    async def commit(self, send: Send, last: str = "", *, has_written: bool = True) -> None:
        try:
            await _send_durably(
                send, f"RELEASE SAVEPOINT {WITNESS}; {f'{last}; ' if last else ''}COMMIT; {RESTORE}", has_written=has_written
            )
        except Exception as error:
            if _is_witness_missing(error):
                raise own_refusal(ENDED_UNSEEN, has_ended_early=True) from None
            raise

    async def rollback(self, send: Send, branch: BranchId | None) -> str:
        if branch is None:
            try:
                return await _roll_back(send, f"RELEASE SAVEPOINT {WITNESS}; ROLLBACK")
            except Exception as error:
                if not _is_witness_missing(error):
                    raise
            await _roll_back(send, "ROLLBACK")
            return ENDED_UNSEEN
        try:
            await send(f"XA END {_xid(branch)}")
        except Exception as error:
            if _number(error) not in ROLLED_BACK:
                raise
        return await _roll_back(send, f"XA ROLLBACK {_xid(branch)}")

    async def prepare(self, send: Send, branch: BranchId, marker: str) -> None:
        await _send_durably(send, f"{marker}; XA END {_xid(branch)}; XA PREPARE {_xid(branch)}")

    def finishing(self, branch: BranchId, *, commit: bool) -> str:
        return f"XA {'COMMIT' if commit else 'ROLLBACK'} {_xid(branch)}"

    async def finish(self, send: Send, branch: BranchId, *, commit: bool, is_own: bool) -> str:
        statement = self.finishing(branch, commit=commit)
        if commit:
            await _send_durably(send, statement + (f"; {RESTORE}" if is_own else ""))
        elif is_own:
            return await _roll_back(send, statement)
        else:
            await send(statement)
        return ""

    async def free(self, connection: AsyncConnection, details: Mapping[str, str | int]) -> None:
        number = details.get("connection")
        if isinstance(number, int):
            client = await scalar(connection, "SELECT host FROM information_schema.processlist WHERE id = :id", id=number)
            if client is not None and client == details.get("client"):
                with suppress(DBAPIError):  # The connection has closed, or it belongs to another user and its process will release it.
                    await connection.exec_driver_sql(f"KILL {number}")
        await asyncio.sleep(KILL_WAIT_S)

    def insert_now(self, connection: Connection, statement: str, parameters: Mapping[str, str | int | bytes]) -> bool:
        """Inserts a row. Returns False if its key already exists.

        The duplicate key error is caught. That error rolls back only the INSERT statement. INSERT IGNORE is avoided, because drivers would
        print a warning.
        """
        try:
            connection.execute(text(statement), parameters)
        except IntegrityError:
            return False
        return True

    async def prepared(self, connection: AsyncConnection) -> list[str]:
        """Returns the prepared branches of the whole server, because XA RECOVER is not limited to one database."""
        names = []
        for _, gtrid_length, _, joined in await connection.execute(text("XA RECOVER")):
            data = joined if isinstance(joined, bytes) else str(joined).encode()
            names.append(f"{data[:gtrid_length].decode('ascii', 'replace')}-{data[gtrid_length:].decode('ascii', 'replace')}")
        return names
