"""The operations of the SQL backend on one connection, and the SQL that all databases share.

Invariants:

- Each change is one message that includes its commit, so a client that is paused or cut off holds no row lock.
- A contender holds the lock if its row is among the first `permits` rows of its queue. An expired row counts until it is deleted, so that
  its row lock decides a race between its renewal and its expiry.
- The rows of a queue are committed in the order of their tokens, because the counter's row stays locked until the commit. A contender that
  has seen its own row has therefore seen every row ahead of it.
- Every operation can be repeated, and a delayed copy of a request never shortens an entry's life.
- Every read goes to the primary, also behind a proxy that sends reads to replicas.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Any, ClassVar, NamedTuple, Protocol, Self

from quorate.primitives.backends.sql.tables import COLUMNS, advice, create_statement, escaped, grant_statement, key_of, unescaped

LOCK_WAIT_S = 1
"""How long the server lets a statement wait for a row or table lock. Renewals wait meanwhile."""
CLOCK_STEP_MS = 1_000
"""A row that has this much more time left than its TTL shows that the server's clock has stepped back."""
INSERT_ENTRY = "INSERT INTO quorate_locks (id, queue, token, ttl_ms, expires_ms, name, description)"

Rows = Sequence[Sequence[Any]]


class Open(Protocol):
    async def __call__(self, on_opened: Callable[[Any], None] | None = None) -> Any:
        """Opens a connection of the driver. `on_opened` gets it before the engine runs its first statements."""


class Failure(Enum):
    CONFLICT = auto()
    """A deadlock or a lock wait timeout, which a retry can resolve."""
    MISSING = auto()
    FORBIDDEN = auto()
    LOGIN = auto()
    READ_ONLY = auto()
    NOT_DURABLE = auto()
    LOST = auto()
    SILENT = auto()
    OTHER = auto()


REFUSALS = Failure.MISSING, Failure.FORBIDDEN, Failure.READ_ONLY, Failure.NOT_DURABLE
"""The failures after which a change has certainly not been committed."""


class Join(NamedTuple):
    id: str
    queue: str
    permits: int
    ttl_ms: int
    name: str
    description: str
    waits: bool
    """If false, the row is inserted only if the lock appears to be free."""


class Joined(NamedTuple):
    token: int
    is_holder: bool
    """If false, the contender may still be a holder, which `heads` reveals."""


class Leave(NamedTuple):
    id: str
    queue: str
    permits: int


class Head(NamedTuple):
    """A query for the first `row_count` rows of a queue, up to a token."""

    queue: str
    row_count: int
    token_max: int


class ContenderRow(NamedTuple):
    id: str
    token: int
    left_ms: int
    """The time until the row expires. It is negative for an expired row."""
    description: str
    """The contender's description in the first row of a queue, and an empty string in the others."""
    ttl_ms: int

    @property
    def is_due(self) -> bool:
        """True if `Database.expire` has to delete or correct the row."""
        return not 0 <= self.left_ms <= self.ttl_ms + CLOCK_STEP_MS


class Database(ABC):
    """One connection. After an error, it must be closed."""

    vendor: ClassVar[str]
    now: ClassVar[str]
    """The SQL for the server's Unix time in milliseconds."""
    greatest: ClassVar[str] = "GREATEST"
    on_conflict: ClassVar[str] = "ON CONFLICT ({}) DO UPDATE SET"
    for_share: ClassVar[str] = ""

    def __init__(self, driver: str, open: Open) -> None:
        self.grantee = ""
        """The current user, as a GRANT statement names it."""
        self.is_listening = False
        self.is_pooled = False
        """True if a pooler is known to lend this connection a server connection for each transaction."""
        self._driver, self._open = driver, open
        self._connection: Any = None

    def replacement(self) -> Self:
        """Returns an unopened connection that takes the place of this one, which has been silent."""
        return type(self)(self._driver, self._open)

    @abstractmethod
    async def connect(self) -> None: ...

    @property
    def can_cancel(self) -> bool:
        """True if the driver can cancel a statement without harm. Otherwise the connection is aborted, and `cancel_statement` follows."""
        return True

    async def cancel_statement(self, abandoned: Self) -> None:  # noqa: B027
        """Cancels the statement of another connection, if the server is still running it."""

    @abstractmethod
    def abort(self) -> None:
        """Makes the current operation fail without waiting for the server."""

    @abstractmethod
    async def close(self) -> None:
        """Closes the connection in an orderly way. After `abort`, it does not wait for the server."""

    @abstractmethod
    def failure(self, error: BaseException) -> Failure:
        """Classifies an error of the driver."""

    @abstractmethod
    def literal(self, text: str) -> str:
        """Quotes ASCII text. Drivers cannot bind parameters to several statements in one message."""

    @abstractmethod
    async def fetch(self, query: str) -> Rows: ...

    @abstractmethod
    async def change(self, statements: Sequence[str], query: str = "") -> Rows:
        """Runs the statements in one durable transaction, and returns the result of the query after the commit."""

    @abstractmethod
    async def join(self, joins: Sequence[Join]) -> dict[str, Joined]:
        """Appends rows to their queues, and returns those that exist afterwards by ID.

        A token is at least the server's time in microseconds, so tokens keep growing even if the counters lose their last commits.
        """

    @abstractmethod
    async def renew(self, descriptions: Mapping[str, str | None]) -> dict[str, int]:
        """Renews rows by ID, stores the descriptions that are not None, and returns the tokens of the rows that exist."""

    @abstractmethod
    async def leave(self, leaves: Sequence[Leave]) -> set[str]:
        """Deletes rows, and returns the IDs of those that existed."""

    @abstractmethod
    async def heads(self, heads: Sequence[Head]) -> Rows:
        """Returns the index of a query followed by the fields of a `ContenderRow`, for each row and in any order."""

    async def listen(self, process: str, on_turn: Callable[[str, int, int], None]) -> None:  # noqa: B027
        """Subscribes to the turns of the rows whose IDs begin with `process`, if the server can notify this connection.

        `on_turn` gets the queue, its number of permits, and the largest token of this process among the holders.
        """

    async def stop_listening(self) -> None:  # noqa: B027
        """Ends the subscription."""

    async def create_tables(self) -> None:
        missing = [table for table in COLUMNS if not await self._fetch_if_created(f"SELECT COUNT(*) FROM {table} WHERE 1 = 0")]
        if missing:
            await self.change([create_statement(table, self.vendor) for table in missing])

    def remedy(self) -> str:
        """Returns the advice for missing tables or privileges."""
        grants = [grant_statement(table, self.grantee) for table in COLUMNS if self.grantee]
        return advice([*(create_statement(table, self.vendor) for table in COLUMNS), *grants])

    async def add_tombstones(self, joins: Iterable[Join]) -> None:
        rows = ", ".join(f"('{each.id}', '{each.queue}', NULL, {each.ttl_ms}, {self.now} + {each.ttl_ms}, '', '')" for each in joins)
        await self.change([f"{INSERT_ENTRY} VALUES {rows} {self.on_conflict.format('id')} token = NULL"])

    async def expire(self, ids: Iterable[str]) -> None:
        """Deletes the rows that have expired. Those that were written before the server's clock stepped back get one TTL from now."""
        statements = []
        for row in (f"id = {self.literal(id)}" for id in sorted(ids)):
            statements += [
                f"DELETE FROM quorate_locks WHERE {row} AND expires_ms < {self.now}",
                # The row is locked before the clock is read. Otherwise a renewal in between would promise more time than the row gets.
                f"UPDATE quorate_locks SET ttl_ms = ttl_ms WHERE {row} AND {self._is_ahead}",
                f"UPDATE quorate_locks SET expires_ms = {self.now} + ttl_ms WHERE {row} AND {self._is_ahead}",
            ]
        await self.change(statements)

    async def due(self, count_max: int) -> list[str]:
        """Returns the IDs of the rows that `expire` would change."""
        rows = await self.fetch(f"SELECT id FROM quorate_locks WHERE expires_ms < {self.now} OR {self._is_ahead} LIMIT {count_max}")
        return [id for (id,) in rows]

    @property
    def _is_ahead(self) -> str:
        return f"expires_ms > {self.now} + ttl_ms + {CLOCK_STEP_MS}"

    async def contenders(self, queue: str | None, count_max: int) -> Rows:
        """Returns the ID, name, token and description of the live rows of one queue or of all queues, in the order of each queue."""
        condition = f"token > 0 AND expires_ms >= {self.now}" + (f" AND queue = '{queue}'" if queue else "")
        return await self._fetch_if_created(
            f"SELECT id, name, token, description FROM quorate_locks WHERE {condition} ORDER BY queue, token LIMIT {count_max}"
        )

    async def read_records(self, name: str | None) -> dict[str, str]:
        condition = "" if name is None else f" WHERE job = '{key_of('once', name)}'"
        rows = await self._fetch_if_created(f"SELECT name, record FROM quorate_runs{condition}")
        return dict(sorted((unescaped(job), unescaped(record)) for job, record in rows))

    async def write_record(self, name: str, record: str, id: str, token: int, version: int) -> bool:
        """Stores a record if the entry exists, unless its holder has stored a later version. Returns True if the entry still exists."""
        value, entry = self.literal(escaped(record)), f"FROM quorate_locks WHERE id = '{id}' AND token = {token}"
        is_stale = f"quorate_runs.token = {token} AND quorate_runs.version > {version}"
        # The row lock keeps the entry until the commit, so the next holder reads this record. MySQL assigns the columns in order.
        write = f"""
            INSERT INTO quorate_runs (job, name, token, version, record)
            SELECT '{key_of("once", name)}', {self.literal(escaped(name))}, {token}, {version}, {value} {entry} {self.for_share}
            {self.on_conflict.format("job")} record = CASE WHEN {is_stale} THEN quorate_runs.record ELSE {value} END,
                version = CASE WHEN {is_stale} THEN quorate_runs.version ELSE {version} END, token = {token}
        """
        return bool(await self.change([write], f"SELECT 1 {entry}"))

    async def delete_record(self, name: str) -> None:
        record = f"FROM quorate_runs WHERE job = '{key_of('once', name)}'"
        for token, version in await self.fetch(f"SELECT token, version {record}"):
            await self.change([f"DELETE {record} AND token = {token} AND version = {version}"])

    async def _fetch_if_created(self, query: str) -> Rows:
        try:
            return await self.fetch(query)
        except Exception as error:
            if self.failure(error) is not Failure.MISSING or await self._has_tables_elsewhere():
                raise
        return []

    async def _has_tables_elsewhere(self) -> bool:
        return False
