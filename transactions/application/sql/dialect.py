"""Abstracts the differences between databases: the statements that they need, and the meaning of their errors.

Quorate begins and ends each transaction with its own statements, several per round trip, bypassing the transaction handling of SQLAlchemy
and the driver. Within a transaction, the application uses SQLAlchemy as usual.

Invariant: a commit or prepare that has returned survives a crash of the database process. A dialect overrides the settings that would
prevent this, or refuses to commit. See docs/guides/transactions/durability.md.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import QuorateError
from quorate.logs import application_logger
from quorate.sql_engines import first_line, root
from quorate.transactions.application.sql import witnesses
from quorate.transactions.model.resources import BranchId

ENDED_UNSEEN = (
    "the database transaction was ended by something that could not be checked beforehand, such as a stored procedure, dynamic "
    "SQL or a call on the driver's own connection. If it ended with a commit, the earlier statements remain committed"
)

VERBATIM = {"no_parameters": True}
"""The execution options with which colons and percent signs in a statement are not parameter placeholders."""

Send = Callable[[str], Awaitable[str]]
"""A function that runs semicolon-separated statements in one round trip.

It returns the command tag of the last statement. On MariaDB and MySQL, it returns the rows of the last result set as text instead.
"""


class Failure(Enum):
    """The classification of a database error."""

    LOST = "the connection was lost, and the outcome is unknown"
    UNKNOWN_BRANCH = "no such branch is prepared, or this session cannot finish it yet"
    BLOCKED = "another session holds a lock that the statement needs"
    MISSING = "no such table"
    FORBIDDEN = "the user lacks a privilege"
    READ_ONLY = "the server or the transaction does not accept writes"
    OTHER = "the database rejected the statement"


class ReadOnlyServer(Exception):
    """One of Quorate's own checks has found that the server is not a writable primary."""

    def __init__(self) -> None:
        super().__init__("the server is read-only; unless a switchover is in progress, connect to the primary or make this server writable")


class Durability(NamedTuple):
    """The durability settings of a database whose commits survive a crash of the database process."""

    settings: str
    """The current values, for display."""
    remedy: str = ""
    """What to change so that commits also survive a power failure, or an empty string if they already do."""

    def __str__(self) -> str:
        return f"{self.settings}; a power failure can lose commits unless you {self.remedy}" if self.remedy else self.settings


class Dialect(ABC):
    """The SQL statements and error handling for one database product."""

    label: str
    """The product name for use in messages."""
    transaction_options: Mapping[str, str] = {}
    """The execution options of a connection on which Quorate begins a transaction."""
    control_options: Mapping[str, str] = {}
    """The execution options of a control connection, whose statements are outside any application transaction."""
    has_xa = True
    is_prepared_bound = False
    """True if the connection that prepared a branch keeps exclusive control of that branch. No other connection can finish the branch until
    that connection closes.
    """
    is_rollback_durable = True
    """True if the rollback of a prepared branch is on disk when the server responds. If False, the rollback is flushed by the server's next
    commit.
    """
    is_release_local = False
    """True if returning a connection to its pool needs no round trip."""
    has_one_writer = False
    """True if an open transaction blocks all other writers."""
    has_replicas = True
    read_only_condition = "1 = 0"
    """The SQL condition that is true on a replica and on a demoted primary."""
    on_primary = ""
    """The prefix that keeps a query on the primary, if it runs neither on a control connection nor in a transaction of Quorate's."""
    evidence_isolation: str | None = None
    """The isolation level at which a transaction can read a row that its INSERT has waited for, or None if every level allows that."""
    without_snapshot = ""
    """What to append to a query so that it does not fix the snapshot of the application's statements, such as those after a claim."""
    table_options = ""

    @abstractmethod
    def sender(self, driver: str, connection: object) -> Send:
        """Returns a function that sends statements directly on the driver's connection."""

    async def sender_of(self, connection: AsyncConnection) -> Send:
        return self.sender(connection.dialect.driver, (await connection.get_raw_connection()).driver_connection)

    @abstractmethod
    def has_left_transaction(self, driver: str, connection: object) -> bool:
        """Returns True if the server's last response on the driver's connection reported no open transaction. No request is sent."""

    async def refresh_status(self, send: Send) -> None:  # noqa: B027
        """Brings `has_left_transaction` up to date after a statement has failed."""

    @abstractmethod
    def ending(self, connection: Connection, sql: str, *, is_branch: bool) -> str | None:
        """Returns the keywords in `sql` that would end the open transaction, or None if no such keywords are recognized."""

    def product(self, connection: AsyncConnection) -> str:
        """Returns the product name of the connected server."""
        return self.label

    async def grantee(self, connection: AsyncConnection) -> str:
        """Returns the current user, quoted for use in GRANT."""
        return "the database user"

    def schema_grants(self, schema: str, grantee: str) -> list[str]:
        """Returns the GRANT statements that are needed to use any table in the schema. `schema` is the result of `schema()`."""
        return []

    async def missing_xa_grants(self, connection: AsyncConnection) -> list[str]:
        """Returns the GRANT statements that the user needs in order to recover prepared branches."""
        return []

    async def role_reset(self, connection: AsyncConnection) -> str:
        """Returns a statement that restores the connection's current role, or an empty string if none is needed."""
        return ""

    def failure(self, error: BaseException) -> Failure:
        if isinstance(error, ReadOnlyServer):
            return Failure.READ_ONLY
        return Failure.OTHER if isinstance(error, QuorateError) else self._failure(root(error))

    @abstractmethod
    def _failure(self, error: BaseException) -> Failure:
        """Classifies a driver error. Any error that did not come from the server is LOST."""

    @abstractmethod
    async def schema(self, connection: AsyncConnection) -> str:
        """Returns the schema of Quorate's tables, quoted and with a trailing dot."""

    @abstractmethod
    async def durability(self, connection: AsyncConnection) -> Durability:
        """Returns the durability settings. Raises BadRequest, with the remedy, if a crash of the database process can lose commits."""

    async def require_writable(self, connection: AsyncConnection) -> None:
        """Raises ReadOnlyServer unless the server accepts writes. Nothing is written, so this says nothing about replication."""
        if await scalar(connection, f"SELECT {self.read_only_condition}"):
            raise ReadOnlyServer

    async def check_xa(self, connection: AsyncConnection) -> None:
        """Raises BadRequest, with the remedy, if the server cannot prepare transactions."""
        raise NotImplementedError(self.label)

    @abstractmethod
    async def dry_run(self, connection: AsyncConnection, statement: str) -> None:
        """Raises the error that the statement would raise, for example for a missing privilege, without letting it take effect."""

    async def isolation(self, connection: AsyncConnection) -> str | None:
        """Returns the engine's default isolation level if `begin` has to specify it explicitly, and None otherwise."""
        return None

    async def details(self, connection: AsyncConnection) -> Mapping[str, str | int]:
        """Returns the data that another process needs to finish a branch that was prepared on this connection."""
        return {}

    @abstractmethod
    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        """Begins a local transaction or an XA branch.

        Lock waits time out after `timeout` seconds. The database also ends the transaction if the process is idle or paused for longer than
        that.
        """

    @abstractmethod
    async def commit(self, send: Send, last: str = "", *, has_written: bool = True) -> None:
        """Commits a local transaction durably. If an SQL statement is passed as `last`, it is run just before the commit.

        The statement and the commit share one round trip if the driver allows it. A read-only server may commit only if `has_written` is
        False.
        """

    async def rollback(self, send: Send, branch: BranchId | None) -> str:
        """Rolls back a transaction that is not prepared. Returns a description of any changes that the server could not undo."""
        await send("ROLLBACK")
        return ""

    async def prepare(self, send: Send, branch: BranchId, marker: str) -> None:
        """Runs the SQL statement that inserts the commit marker (`marker`), and prepares the branch. Raises Refused if the database rolled
        back instead.
        """
        raise NotImplementedError(self.label)

    def finishing(self, branch: BranchId, *, commit: bool) -> str:
        """Returns the statement that commits or rolls back a prepared branch."""
        raise NotImplementedError(self.label)

    async def finish(self, send: Send, branch: BranchId, *, commit: bool, is_own: bool) -> str:
        """Commits or rolls back a prepared branch. `is_own` is True if `send` uses the connection that prepared the branch.

        Returns a description of any changes that the server could not undo, or an empty string. If the branch does not exist, the driver's
        error is classified as `Failure.UNKNOWN_BRANCH`.
        """
        raise NotImplementedError(self.label)

    async def free(self, connection: AsyncConnection, details: Mapping[str, str | int]) -> None:  # noqa: B027
        """Detaches a prepared branch from the connection that prepared it, so that the given connection can finish the branch."""

    async def prepared(self, connection: AsyncConnection) -> list[str]:
        """Returns the names of all prepared transactions, including those that Quorate did not create."""
        return []

    async def ensure_table(self, connection: AsyncConnection, name: str, create: str) -> None:
        """Runs the given CREATE TABLE statement if the table is missing. It is safe for several processes to do this concurrently.

        The connection must use `control_options` and so be outside a transaction. Inside a transaction, PostgreSQL rejects every statement
        that follows an error.
        """
        await connection.run_sync(self.ensure_table_now, name, create)
        await connection.run_sync(self.ensure_witness, name)  # An administrator or an older release may have created the table.

    def ensure_table_now(self, connection: Connection, name: str, create: str) -> None:
        """Creates a missing table on a synchronous connection, and logs an error if the table has existed before."""
        if self._has_table(connection, name):
            return
        if self.has_lost(connection, name):
            message = f"{witnesses.describe_loss(name)}; an empty one replaces it. {witnesses.REMEDY}"
            application_logger().error(message, database=connection.engine.url.database)
        try:
            connection.exec_driver_sql(create, execution_options=VERBATIM)
        except DBAPIError:
            with suppress(DBAPIError):
                if self._has_table(connection, name):  # PostgreSQL fails one of two concurrent CREATE TABLE statements.
                    return
            raise
        self.ensure_witness(connection, name)

    def has_lost(self, connection: Connection, name: str) -> bool:
        """Returns True if one of Quorate's tables has been dropped. See witnesses.py."""
        return any(witnesses.find_witnesses(connection, name)) and not self._has_table(connection, name)

    def _has_table(self, connection: Connection, name: str) -> bool:
        try:
            connection.exec_driver_sql(f"SELECT 1 FROM {name} WHERE 1 = 0", execution_options=VERBATIM)
        except DBAPIError as error:
            if self.failure(error) is not Failure.MISSING:
                raise
            return False
        return True

    def ensure_witness(self, connection: Connection, name: str) -> None:
        try:
            for statement in witnesses.needed_statements(connection, name):
                connection.exec_driver_sql(statement, execution_options=VERBATIM)
        except DBAPIError as error:
            if self.failure(error) is Failure.LOST:
                raise
            # Another process was faster, or the user lacks a privilege that transactions do not need.
            application_logger().info("did not create the witness that reveals the loss of a table", table=name, reason=first_line(error))

    async def insert(self, connection: AsyncConnection, statement: str, parameters: Mapping[str, str | int | bytes]) -> bool:
        """Inserts a row. Returns False if its key already exists.

        If an open transaction has inserted the same key, this method waits for that transaction to end.
        """
        return await connection.run_sync(self.insert_now, statement, parameters)

    def insert_now(self, connection: Connection, statement: str, parameters: Mapping[str, str | int | bytes]) -> bool:
        """Does the work of `insert` on a synchronous connection."""
        return connection.execute(text(f"{statement} ON CONFLICT DO NOTHING"), parameters).rowcount == 1

    def install(self, engine: AsyncEngine) -> None:  # noqa: B027
        """Installs the event listeners that every transaction of the engine needs, including the application's own transactions."""


async def verbatim(connection: AsyncConnection, statement: str) -> None:
    """Runs a statement verbatim, without treating colons or percent signs as parameter placeholders."""
    await connection.exec_driver_sql(statement, execution_options=VERBATIM)


async def scalar(connection: AsyncConnection, statement: str, **parameters: str | int) -> object:
    return (await connection.execute(text(statement), parameters)).scalar()
