"""The declarations of the service that generated programs run in: its databases, a TCC action and a saga step."""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from sqlalchemy import TextClause, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from quorate import Lock, RateLimiter
from quorate.transactions import detached
from tests.support.transactions.programs.journal import Event, Record, What
from tests.support.transactions.programs.syntax import IDS_MAX, MODES

SCHEMA = (
    "CREATE TABLE effect (id INT PRIMARY KEY, owner INT NOT NULL, confirmed INT NOT NULL DEFAULT 0)",
    "INSERT INTO effect VALUES (0, 0, 0)",
)
INSERT = text("INSERT INTO effect (id, owner) VALUES (:id, :owner)")
UPDATE = text("UPDATE effect SET owner = :owner WHERE id = :id")
STACKED = text("UPDATE effect SET owner = 0 WHERE id = -1; INSERT INTO effect (id, owner) VALUES (0, 0)")
CONFIRM = text("UPDATE effect SET confirmed = confirmed + 1 WHERE id = :id")
OWNED = text("SELECT id FROM effect WHERE owner = :id")
DELETE = text("DELETE FROM effect WHERE id = :id")
ALL_IDS = text("SELECT id FROM effect")
LOCK_TTL_S = 30
RETRIES = {"attempts": 2, "backoff": 0.005}


def row(id: int, owner: int = 0) -> dict[str, int]:
    """Returns the parameters of a statement. `owner` is the TCC action that writes the row, or the UPDATE that changes it."""
    return {"id": id, "owner": owner}


class Base(DeclarativeBase): ...


class Effect(Base):
    __tablename__ = "effect"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    owner: Mapped[int]


class Application:
    """The part that all APIs share. Each database is also an attribute."""

    def __init__(self, coordinator, client, urls: Mapping[str, object], record: Record) -> None:
        self.client = client
        self.coordinator = coordinator
        self.record = record
        self.keys = coordinator.keys()
        self.databases = {name: coordinator.database(name, url, mode=MODES[name]) for name, url in urls.items()}
        self.outboxes = {name: database.outbox() for name, database in self.databases.items()}
        self._bodies: dict[int, list[Callable]] = {}
        vars(self).update(self.databases)
        self._declare_actions()

    def _declare_actions(self) -> None:
        raise NotImplementedError

    def running(self, id: int, *bodies: Callable) -> int:
        """Sets the code of each attempt of the action call with this id. It cannot be an argument, because the log stores those."""
        self._bodies[id] = list(bodies)
        return id

    def _next_body(self, id: int) -> Callable | None:
        first, *others = self._bodies.pop(id, [None])
        if others:
            self._bodies[id] = others
        return first

    def _compensated(self, id: int, seen: Iterable[int]) -> None:
        self._record_rows(id, What.COMPENSATED, seen)

    def _record_rows(self, id: int, what: What, seen: Iterable[int]) -> None:
        self.record(Event(id, what, " ".join(str(each % IDS_MAX) for each in seen if each // IDS_MAX == id // IDS_MAX)))

    def slow_query(self, seconds: float) -> TextClause:
        return text(f"SELECT {'pg_sleep' if self.ledger.engine.name == 'postgresql' else 'sleep'}({seconds})")


class AsyncApplication(Application):
    def _declare_actions(self) -> None:
        @self.shop.action
        async def reserve(session, id, undo_s):
            await session.execute(INSERT, row(id, owner=id))
            await self._next_body(id)(session)

        @reserve.confirm
        async def ship(session, id, undo_s):
            await session.execute(CONFIRM, row(id))

        @reserve.cancel
        async def release(session, id, undo_s):
            await compensate(id, undo_s)
            for (owned,) in await session.execute(OWNED, row(id)):
                await session.execute(DELETE, row(owned))

        @self.coordinator.action(**RETRIES)
        async def book(id, undo_s):
            body = self._next_body(id)
            await (body() if body else self.ask_airline(id, takes_s=0))

        @book.confirm
        async def confirm(id, undo_s):
            self.record(Event(id, What.CONFIRMED))

        @book.cancel
        async def compensate(id, undo_s):
            self.record(Event(id, What.COMPENSATING))
            await asyncio.sleep(undo_s)
            async with self.stock.engine.connect() as connection:
                self._compensated(id, await connection.scalars(ALL_IDS))

        self.reserve, self.book = reserve, book

    async def ask_airline(self, id: int, *, takes_s: float) -> None:
        try:
            await asyncio.sleep(takes_s)
        except asyncio.CancelledError:
            self.record(Event(id, What.ABANDONED))
            raise
        self.record(Event(id, What.BOOKED))

    def lock(self, name: int) -> Lock:
        return Lock(f"lock-{name}", on=self.client, ttl=LOCK_TTL_S)

    async def read_as_next_holder(self, id: int, name: int) -> None:
        seen = []
        async with self.lock(name):
            for database in self.databases.values():
                async with database.engine.connect() as connection:
                    seen += await connection.scalars(ALL_IDS)
        self._record_rows(id, What.NEXT_HOLDER, seen)

    async def exceed_rate_limit(self) -> None:
        limiter = RateLimiter("airline", rate="1/hour", burst=1)
        limiter.require()
        limiter.require()

    async def update_locked_row(self, id: int) -> None:
        """Runs two detached transactions, of which the second is refused the row that the first has locked."""
        with detached():
            async with self.coordinator.begin():
                async with self.stock.session() as session:
                    await session.execute(INSERT, row(id))
                with detached():
                    async with self.coordinator.begin(), self.stock.session() as session:
                        await session.execute(UPDATE, row(id, owner=id))

    async def insert_on_engine(self, database: str, id: int) -> None:
        async with self.databases[database].engine.begin() as connection:
            await connection.execute(INSERT, row(id))

    async def create_inboxes(self) -> None:
        """Creates the tables that would otherwise be missing until their first use."""
        for database in self.databases.values():
            async with database.engine.connect() as connection:
                await connection.execute(UPDATE, row(0))  # On SQLite, only a write begins a transaction.
                await database.is_first_delivery(connection, "judge", "rolled back")
