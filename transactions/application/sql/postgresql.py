"""The dialect for PostgreSQL, which uses PREPARE TRANSACTION. Any later session of the same database and user can finish a branch.

The driver stays in autocommit mode, so that Quorate can send BEGIN together with the transaction's settings. No statement relies on session
state outside a transaction, because a pooler may assign each transaction a different server connection.

Invariant: a message that begins with SET LOCAL precedes a transaction's first query. Pgpool-II sends a message with several statements only
to the primary, takes that one for a write, and so sends no later read of the transaction to a standby. If BEGIN ends the message,
PostgreSQL includes the earlier statements in the transaction.
"""

from asyncio import CancelledError
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol, cast
from weakref import WeakKeyDictionary

from sqlalchemy import event, text
from sqlalchemy.engine import AdaptedConnection, Connection, ExceptionContext
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import BadRequest, own_refusal
from quorate.sql_engines import first_line
from quorate.sql_routing import ON_PRIMARY, abandon, client_check
from quorate.transactions.application.sql.dialect import Dialect, Durability, Failure, Send, scalar, verbatim
from quorate.transactions.application.sql.statements import standard_ending
from quorate.transactions.model.resources import BranchId

FAILURES = {
    "42704": Failure.UNKNOWN_BRANCH,
    "55000": Failure.BLOCKED,  # Another session is finishing the same branch.
    "55P03": Failure.BLOCKED,
    "40001": Failure.BLOCKED,
    "40P01": Failure.BLOCKED,
    "42P01": Failure.MISSING,
    "25006": Failure.READ_ONLY,
    "42501": Failure.FORBIDDEN,
}
LOST = ("08", "57P", "25P03", "25P04")
"""The SQLSTATE prefixes that mean a lost connection: connection exceptions, server shutdown, and timeouts that end the session."""
IN_FAILED_TRANSACTION = "25P02"
TIMEOUT_MS_MAX = 2**31 - 1
"""The largest value of lock_timeout and idle_in_transaction_session_timeout: 24.8 days."""
CONTROL = "quorate_control"
"""The name of the execution option that marks a control connection (see `Connections.control`).

It is also the key in `Connection.info` that is set while a statement runs on such a connection.
"""
PSYCOPG_IDLE = 0
"""The value of psycopg.pq.TransactionStatus.IDLE."""
COMMIT_DURABLY = (
    "concat(CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END, "
    "CASE current_setting('client_min_messages') WHEN 'error' THEN set_config('client_min_messages', 'warning', true) END)"
)
"""The SQL expression that makes the current transaction's commit wait for the disk, and warn if its wait for a standby is cancelled.

It is evaluated last, because the application, a trigger or a configuration reload can change the settings during the transaction.
"""
COMMIT = f"SELECT {COMMIT_DURABLY}; COMMIT"
BEGIN = "SET LOCAL quorate.is_control = on; BEGIN"
CANCELLED_WAIT = ("01000", "SyncRepWaitForLSN")
"""The SQLSTATE and the source function of the warning that a wait for a standby was cancelled. Its text depends on lc_messages."""

SCHEMA = """
    SELECT quote_ident(coalesce(current_schema(), (
        SELECT nspname FROM unnest(string_to_array(current_setting('search_path'), ',')) WITH ORDINALITY AS path(name, position)
        JOIN pg_namespace ON trim(path.name) IN (nspname, quote_ident(nspname)) ORDER BY position LIMIT 1
    )))
"""
"""The query that returns the current schema.

current_schema() skips schemas on which the user lacks the USAGE privilege. If it skips all of them, the query returns the first schema in
the search path instead, so that error messages can suggest a GRANT.
"""


class Unacknowledged(Exception):
    """A commit is visible on the primary, but a failover may lose it. Its outcome is as unknown as after a lost connection."""

    def __init__(self) -> None:
        super().__init__("the wait for the synchronous standby was cancelled; check pg_stat_replication on the primary")


@contextmanager
def requiring_acknowledgement(driver: str, connection: Any) -> Iterator[None]:
    """Raises Unacknowledged if a wait for a standby is cancelled during the block. PostgreSQL reports success with only a warning."""
    seen: set[tuple[str, str]] = set()

    def on_asyncpg_notice(_: object, notice: Any) -> None:
        seen.add((notice.sqlstate, notice.server_source_function))

    def on_psycopg_notice(notice: Any) -> None:
        seen.add((notice.sqlstate, notice.source_function))

    if driver == "asyncpg":
        connection.add_log_listener(on_asyncpg_notice)
    elif driver == "psycopg2":
        earlier, connection.notices = connection.notices, []
    else:
        connection.add_notice_handler(on_psycopg_notice)
    try:
        yield
    finally:
        if driver == "asyncpg":
            connection.remove_log_listener(on_asyncpg_notice)
        elif driver == "psycopg2":  # It keeps only the text of a notice.
            notices, connection.notices = connection.notices, earlier
            for notice in notices:
                earlier.append(notice)
                if "canceling wait for synchronous replication" in notice:
                    seen.add(CANCELLED_WAIT)
        else:
            connection.remove_notice_handler(on_psycopg_notice)
    if CANCELLED_WAIT in seen:
        raise Unacknowledged


class _Asyncpg(Protocol):
    def is_closed(self) -> bool: ...

    def is_in_transaction(self) -> bool: ...


class _PsycopgCursor(Protocol):
    statusmessage: str | None

    def nextset(self) -> bool | None: ...


class _Libpq(Protocol):
    transaction_status: int


class _Psycopg(Protocol):
    pgconn: _Libpq

    def execute(self, query: str, *, prepare: bool) -> Awaitable[_PsycopgCursor]: ...


class _Sender:
    """The `Send` function of one connection."""

    _is_split: WeakKeyDictionary[object, bool] = WeakKeyDictionary()

    def __init__(self, driver: str, connection: object) -> None:
        self._driver = driver
        self._connection = connection
        self.client_check = client_check(connection)
        self._execute: Send = (
            cast(Any, connection).execute if driver == "asyncpg" else partial(_send_with_psycopg, cast(_Psycopg, connection))
        )

    async def __call__(self, statements: str) -> str:
        with requiring_acknowledgement(self._driver, self._connection):
            try:
                return await self._execute(statements)
            except CancelledError, TimeoutError:
                abandon(self._connection)
                raise

    async def is_split(self) -> bool:
        """Returns True if a standby answers the connection's plain reads. The first call must be outside a transaction.

        Pgpool-II then sends savepoints to that standby too, so the application's transactions must begin and end there as well.
        """
        if self._connection not in self._is_split:
            self._is_split[self._connection] = await self(f"SELECT 1 WHERE {PostgreSQL.read_only_condition}") == "SELECT 1"
        return self._is_split[self._connection]


class PostgreSQL(Dialect):
    label = "PostgreSQL"
    transaction_options = {"isolation_level": "AUTOCOMMIT"}
    control_options = {"isolation_level": "AUTOCOMMIT", CONTROL: "yes"}
    is_release_local = True
    read_only_condition = "current_setting('transaction_read_only') = 'on'"
    on_primary = ON_PRIMARY
    evidence_isolation = "READ COMMITTED"

    def sender(self, driver: str, connection: object) -> Send:
        return _Sender(driver, connection)

    def has_left_transaction(self, driver: str, connection: object) -> bool:
        if driver == "asyncpg":
            asyncpg = cast(_Asyncpg, connection)
            return not asyncpg.is_closed() and not asyncpg.is_in_transaction()
        return cast(_Psycopg, connection).pgconn.transaction_status == PSYCOPG_IDLE

    def ending(self, connection: Connection, sql: str, *, is_branch: bool) -> str | None:
        return standard_ending(sql)

    async def grantee(self, connection: AsyncConnection) -> str:
        return str(await scalar(connection, "SELECT quote_ident(current_user)"))

    def schema_grants(self, schema: str, grantee: str) -> list[str]:
        return [f"GRANT USAGE ON SCHEMA {schema.removesuffix('.')} TO {grantee}"]

    async def role_reset(self, connection: AsyncConnection) -> str:
        """Returns the statement that restores the connection's current role.

        The role must be restored before PREPARE, because only the role that prepared a transaction, or a superuser, can finish it.
        """
        names = "quote_literal(session_user), quote_literal(current_user), quote_literal(current_setting('role'))"
        has_plpgsql = "EXISTS (SELECT FROM pg_language WHERE lanname = 'plpgsql' AND has_language_privilege('public', oid, 'USAGE'))"
        session_user, current_user, role, can_branch = (await connection.execute(text(f"SELECT {names}, {has_plpgsql}"))).one()
        # Deferred triggers run first, while the application's role is still in effect.
        reset = f"SET CONSTRAINTS ALL IMMEDIATE; SET SESSION AUTHORIZATION {session_user}; SET ROLE {role}"
        if not can_branch:
            return reset
        return f"DO $quorate$ BEGIN IF current_user <> {current_user} OR session_user <> {session_user} THEN {reset}; END IF; END $quorate$"

    def install(self, engine: AsyncEngine) -> None:
        event.listen(engine.sync_engine, "before_cursor_execute", _begin_control_statement)
        event.listen(engine.sync_engine, "after_cursor_execute", _commit_control_statement)
        event.listen(engine.sync_engine, "handle_error", _roll_back_control_statement)

    def _failure(self, error: BaseException) -> Failure:
        code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)  # The second name is psycopg2's.
        if not isinstance(code, str) or code.startswith(LOST):
            return Failure.LOST
        return FAILURES.get(code, Failure.OTHER)

    async def schema(self, connection: AsyncConnection) -> str:
        found = await scalar(connection, SCHEMA)
        if found is None:
            raise BadRequest(
                "none of the schemas in search_path exists; set search_path to an existing schema, for example with ALTER ROLE ... "
                "SET search_path = ..."
            )
        return f"{found}."

    async def durability(self, connection: AsyncConnection) -> Durability:
        fsync, level = (await connection.execute(text("SELECT current_setting('fsync'), current_setting('synchronous_commit')"))).one()
        override = " (Quorate turns it on for its own commits)" if level == "off" else ""
        return Durability(f"fsync = {fsync}, synchronous_commit = {level}{override}", "" if fsync == "on" else "set fsync = on")

    async def check_xa(self, connection: AsyncConnection) -> None:
        if await scalar(connection, "SELECT current_setting('max_prepared_transactions')::int") == 0:
            raise BadRequest(
                "prepared transactions are disabled; set max_prepared_transactions in postgresql.conf to at least "
                "max_connections, and restart the server"
            )

    async def dry_run(self, connection: AsyncConnection, statement: str) -> None:
        send = await self.sender_of(connection)
        await send(cast(_Sender, send).client_check + BEGIN)
        try:
            await verbatim(connection, statement)
        finally:
            await send("ROLLBACK")

    async def isolation(self, connection: AsyncConnection) -> str | None:
        return await connection.get_isolation_level()

    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        ms = max(1, round(min(timeout * 1000, TIMEOUT_MS_MAX)))
        level = f" ISOLATION LEVEL {isolation}" if isolation else ""
        sender = cast(_Sender, send)
        settings = f"{sender.client_check}SET LOCAL lock_timeout = {ms}; SET LOCAL idle_in_transaction_session_timeout = {ms}"
        if await sender.is_split():
            await send("BEGIN")  # A standby would reject SERIALIZABLE.
            await send(f"{settings}; SET TRANSACTION{level}" if level else settings)
        else:
            await send(f"{settings}; BEGIN{level}")

    async def commit(self, send: Send, last: str = "", *, has_written: bool = True) -> None:
        await _end(send, f"{last}; {COMMIT}" if last else COMMIT)

    async def prepare(self, send: Send, branch: BranchId, marker: str) -> None:
        # PREPARE and COMMIT PREPARED always wait for the local disk. The setting decides whether PREPARE also waits for a standby.
        await _end(send, f"{marker}; SELECT {COMMIT_DURABLY}; PREPARE TRANSACTION '{branch}'")

    def finishing(self, branch: BranchId, *, commit: bool) -> str:
        return f"{'COMMIT' if commit else 'ROLLBACK'} PREPARED '{branch}'"

    async def finish(self, send: Send, branch: BranchId, *, commit: bool, is_own: bool) -> str:
        await send(self.finishing(branch, commit=commit))
        return ""

    async def prepared(self, connection: AsyncConnection) -> list[str]:
        names = await scalar(connection, "SELECT array_agg(gid) FROM pg_prepared_xacts WHERE database = current_database()")
        return [str(name) for name in names] if isinstance(names, list) else []


async def _send_with_psycopg(connection: _Psycopg, statements: str) -> str:
    cursor = await connection.execute(statements, prepare=False)
    while cursor.nextset():
        pass
    return cursor.statusmessage or ""


async def _end(send: Send, statements: str) -> None:
    try:
        if await cast(_Sender, send).is_split():
            await send(f"{statements}; BEGIN")  # Without a new transaction, the primary would log a warning for the ROLLBACK.
            with suppress(Exception):  # The transaction has succeeded, whatever happens to the standby.
                await send("ROLLBACK")
        else:
            await send(statements)
    except Exception as error:
        if getattr(error, "sqlstate", None) == IN_FAILED_TRANSACTION:
            raise own_refusal(f"the transaction was rolled back because an earlier statement failed: {first_line(error)}") from None
        raise


# A statement on a control connection gets a transaction of its own, so that a write commits durably and a read stays on the primary. Also,
# asyncpg prepares and executes it in two round trips, which a pooler may send to different server connections outside a transaction.


def _begin_control_statement(connection: Connection, cursor: object, statement: str, *_: Any) -> None:
    driver = connection.dialect.driver
    if CONTROL in connection.get_execution_options() and (driver == "asyncpg" or not statement.startswith("NOTIFY")):
        with suppress(Exception):  # If the connection is lost, the statement itself fails, and SQLAlchemy notices that.
            if PostgreSQL().has_left_transaction(driver, connection.connection.driver_connection):
                _execute(connection, client_check(connection.connection.driver_connection) + BEGIN)
                connection.info[CONTROL] = True


def _commit_control_statement(connection: Connection, *_: Any) -> None:
    if CONTROL in connection.get_execution_options() and connection.info.pop(CONTROL, False):
        _execute(connection, COMMIT)


def _roll_back_control_statement(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is not None and not context.is_disconnect and not connection.invalidated and connection.info.pop(CONTROL, False):
        with suppress(Exception):  # The statement's own error is more informative.
            _execute(connection, "ROLLBACK")


def _execute(connection: Connection, statement: str) -> None:
    def execute(driver: Any) -> Any:
        return driver.execute(statement) if connection.dialect.driver == "asyncpg" else driver.execute(statement, prepare=False)

    adapted = cast(AdaptedConnection, connection.connection.dbapi_connection)
    try:
        adapted.run_async(execute)
    except CancelledError, TimeoutError:
        abandon(adapted.driver_connection)
        raise
