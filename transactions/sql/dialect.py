"""What differs between databases: their statements, and what their errors mean.

The rule: a transaction begins and ends by statements of ours, several in one round trip, past what SQLAlchemy and the driver do of
themselves. Between them the application works through SQLAlchemy as ever.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum

from sqlalchemy import text
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from quorate.errors import QuorateError
from quorate.transactions.resources import BranchId

CONNECTIONS_MAX = 64
"""Of one engine, opened as needed and kept: opening one takes longer than a transaction. Servers allow 100 to 151 by default. With fewer,
transactions that work in two databases would wait for each other's connections."""

ENDED_UNSEEN = (
    "the database transaction was ended by something that could not be checked beforehand, such as a stored procedure, dynamic SQL or a "
    "call on the driver's own connection. If that committed, the statements before it remain committed"
)

Send = Callable[[str], Awaitable[str]]
"""Runs statements, separated by semicolons, in one round trip. Returns the last command tag, or on MariaDB and MySQL the last rows."""


class Failure(Enum):
    """What an error says about the statement."""

    LOST = "the connection is lost, and the outcome unknown"
    UNKNOWN_BRANCH = "no such branch is prepared, or this session cannot finish it yet"
    BLOCKED = "somebody else holds what it needs"
    MISSING = "no such table"
    FORBIDDEN = "the user lacks a right"
    OTHER = "the database refuses it"


class Dialect(ABC):
    """One kind of database."""

    label: str
    """As people write it."""
    drivers: Mapping[str, str]
    """The drivers that work, best first: SQLAlchemy's name, and the package that brings it."""
    transaction_options: Mapping[str, str] = {}
    """Execution options of a connection on which a transaction of ours begins."""
    control_options: Mapping[str, str] = {}
    """... and of one for statements that belong to no application's transaction."""
    has_xa = True
    is_prepared_bound = False
    """Whether a prepared branch can be finished only on its own connection, for as long as that is open."""
    is_rollback_durable = True
    """Whether the rollback of a prepared branch is on the disk when it is answered. If not, the next commit takes it there."""
    has_one_writer = False
    """Whether everybody else who writes waits for an open transaction."""
    table_options = ""
    engine_options: Mapping[str, int] = {"pool_size": CONNECTIONS_MAX, "max_overflow": 0}
    """The arguments of an engine that is made from a URL."""

    @abstractmethod
    def sender(self, driver: str, connection: object) -> Send:
        """For the driver's own connection."""

    async def sender_of(self, connection: AsyncConnection) -> Send:
        return self.sender(connection.dialect.driver, (await connection.get_raw_connection()).driver_connection)

    @abstractmethod
    def has_left_transaction(self, driver: str, connection: object) -> bool:
        """True if the server's last reply on the driver's own connection said that no transaction is open. Sends nothing."""

    async def refresh_status(self, send: Send) -> None:  # noqa: B027
        """Brings `has_left_transaction` up to date after a statement has failed."""

    @abstractmethod
    def ending(self, connection: Connection, sql: str, *, is_branch: bool) -> str | None:
        """The keywords with which `sql` would end the open transaction, or None if it is not known to do so."""

    def product(self, connection: AsyncConnection) -> str:
        """The name of the server's software."""
        return self.label

    async def grantee(self, connection: AsyncConnection) -> str:
        """The current user, quoted as GRANT needs it."""
        return "its user"

    def schema_grants(self, schema: str, grantee: str) -> list[str]:
        """The GRANT statements without which no table in the schema can be used. `schema` is the result of `schema()`."""
        return []

    async def missing_xa_grants(self, connection: AsyncConnection) -> list[str]:
        """The GRANT statements that the user needs before prepared branches can be recovered."""
        return []

    async def role_reset(self, connection: AsyncConnection) -> str:
        """A statement that returns a transaction to the role that this connection has now. Empty if none is needed."""
        return ""

    def failure(self, error: BaseException) -> Failure:
        return Failure.OTHER if isinstance(error, QuorateError) else self._failure(root(error))

    @abstractmethod
    def _failure(self, error: BaseException) -> Failure:
        """Of the driver's own error. LOST for everything that did not come from the server."""

    @abstractmethod
    async def schema(self, connection: AsyncConnection) -> str:
        """Where our tables are, quoted, as it stands before a table's name."""

    async def check_xa(self, connection: AsyncConnection) -> None:
        """BadRequest says why branches cannot be prepared here, and how to mend it."""
        raise NotImplementedError(self.label)

    @abstractmethod
    async def rehearse(self, connection: AsyncConnection, statement: str) -> None:
        """Raises what the statement would raise, for example because the user lacks a privilege. The statement has no effect."""

    async def isolation(self, connection: AsyncConnection) -> str | None:
        """What transactions of this engine begin with, where `begin` has to say it."""
        return None

    async def details(self, connection: AsyncConnection) -> Mapping[str, str | int]:
        """What another process needs to finish a branch that was prepared on this connection."""
        return {}

    @abstractmethod
    async def begin(self, send: Send, branch: BranchId | None, *, isolation: str | None, timeout: float) -> None:
        """A local transaction, or a branch. No lock is waited for longer than `timeout` seconds, and the database itself ends a
        transaction whose process stands still for longer."""

    @abstractmethod
    async def commit(self, send: Send, last: str = "") -> None:
        """A local transaction, after this statement, if there is one: both in one round trip where the driver can."""

    async def rollback(self, send: Send, branch: BranchId | None) -> str:
        """Rolls back a transaction that is not prepared. Returns a description of the changes that the server kept, if there are any."""
        await send("ROLLBACK")
        return ""

    async def prepare(self, send: Send, branch: BranchId, marker: str) -> None:
        """Run the statement `marker`, then prepare. Refused if the database has rolled back instead."""
        raise NotImplementedError(self.label)

    async def finish(self, send: Send, branch: BranchId, *, commit: bool, is_own: bool) -> str:
        """Finishes a prepared branch, on its own connection or on another. Fails with UNKNOWN_BRANCH if there is none. Returns the same
        as `rollback`."""
        raise NotImplementedError(self.label)

    async def free(self, connection: AsyncConnection, details: Mapping[str, str | int]) -> None:  # noqa: B027
        """Make a prepared branch finishable from here that another connection still holds."""

    async def prepared(self, connection: AsyncConnection) -> list[str]:
        """Names of prepared branches, of ours and of others."""
        return []

    async def ensure_table(self, connection: AsyncConnection, name: str, create: str) -> None:
        """Run `create` if the table is missing, even while other processes do the same. The connection needs `control_options`,
        because within a transaction PostgreSQL refuses every statement after an error."""
        look = f"SELECT 1 FROM {name} WHERE 1 = 0"
        try:
            await verbatim(connection, look)
        except DBAPIError as error:
            if self.failure(error) is not Failure.MISSING:
                raise
            try:
                await verbatim(connection, create)
            except DBAPIError as refusal:
                try:
                    await verbatim(connection, look)  # PostgreSQL fails one of two concurrent CREATE TABLE statements
                except DBAPIError:
                    raise refusal from None

    async def insert(self, connection: AsyncConnection, statement: str, parameters: Mapping[str, str | int | bytes]) -> bool:
        """False if there is a row with this key already. Waits for a transaction that has written one and not ended."""
        return (await connection.execute(text(f"{statement} ON CONFLICT DO NOTHING"), parameters)).rowcount == 1

    def install(self, engine: AsyncEngine) -> None:  # noqa: B027
        """What every transaction of the engine needs, the application's own too."""


def root(error: BaseException) -> BaseException:
    """The driver's own error: SQLAlchemy wraps it once or twice."""
    while True:
        inner = error.orig if isinstance(error, DBAPIError) else None
        if inner is None:
            return error
        error = inner


def first_line(error: BaseException) -> str:
    """The first line of the driver's message. Further lines repeat statements and their arguments."""
    said = root(error)
    message = said.args[1] if len(said.args) == 2 else said  # MariaDB's drivers put the number first.
    return str(message).strip().partition("\n")[0] or type(said).__name__


async def verbatim(connection: AsyncConnection, statement: str) -> None:
    """Runs a statement in which neither a colon nor a percent sign marks a parameter."""
    await connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


async def scalar(connection: AsyncConnection, statement: str, **parameters: str | int) -> object:
    return (await connection.execute(text(statement), parameters)).scalar()
