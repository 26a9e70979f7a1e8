"""A database as a program uses it in transactions: sessions, actions, and the engine behind them."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, Generic, Literal, ParamSpec, TypeVar, cast

from sqlalchemy.engine import URL
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.errors import BadRequest
from quorate.transactions.actions.actions import PreparedAction, Reservation
from quorate.transactions.actions.functions import name_of
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.participation import Participation
from quorate.transactions.client.request_session import RequestSession
from quorate.transactions.outbox.inbox import Inbox
from quorate.transactions.outbox.outbox import Outbox
from quorate.transactions.outbox.publisher import Publish, Publisher
from quorate.transactions.outbox.relay import RelaySettings
from quorate.transactions.resources import check_name
from quorate.transactions.sql.connections import replace_inherited_connections
from quorate.transactions.sql.database import SqlDatabase
from quorate.transactions.sql.sessions import MAKERS, Sessions, engine_of

if TYPE_CHECKING:
    import typing_extensions

    from quorate.transactions.at.resource_manager import ATDatabase

    # The default keeps the annotation `Database` valid. The standard library has defaults from Python 3.13.
    S = typing_extensions.TypeVar("S", bound=AsyncSession, default=AsyncSession, covariant=True)
else:
    S = TypeVar("S", bound=AsyncSession, covariant=True)

P = ParamSpec("P")
T = TypeVar("T")


class Database(Generic[S]):
    """A database that takes part in transactions, created by `Coordinator.database`. `S` is the class of its sessions."""

    def __init__(
        self,
        name: str,
        url: str | URL | AsyncEngine | Callable[..., S],
        mode: Literal["xa", "local", "at"],
        participants: Participants,
        current: Callable[[], Participation],
        check_declaring: Callable[[str], None],
        sessionmaker: Callable[..., S] | None = None,
    ) -> None:
        """`check_declaring` raises BadRequest once it is too late to declare what it is told."""
        self.name = name
        self.mode = mode
        if isinstance(url, MAKERS):
            sessionmaker = sessionmaker or url
        sessions = Sessions(sessionmaker) if sessionmaker is not None else None
        database = cast(str | URL | AsyncEngine, engine_of(url) if isinstance(url, MAKERS) else url)  # Connections checks the type.
        self._at: ATDatabase | None = None
        self._resource: SqlDatabase
        if mode == "at":
            from quorate.transactions.at import resource_manager  # Only AT mode needs sqlglot.

            self._resource = self._at = resource_manager.ATDatabase(name, database)
        else:
            self._resource = SqlDatabase(name, database, mode=mode)
        self._resource.connections.sessions = sessions
        replace_inherited_connections(self.engine)
        self._participants = participants
        self._current = current
        self._check_declaring = check_declaring
        participants.add_resource(self._resource)
        self._outbox: Outbox | None = None
        self._inbox = Inbox(self._resource.connections)
        self._resource.removers.append(self._inbox.remove_old)

    def __repr__(self) -> str:
        return f"<Database {self.name} mode={self.mode}>"

    @property
    def engine(self) -> AsyncEngine:
        """For work outside of transactions."""
        return self._resource.engine

    def session(self) -> AbstractAsyncContextManager[S]:
        """An ordinary AsyncSession inside the transaction. Do not commit it: that happens with all others, at the end of `begin`, or with
        `mode="at"` at the end of this block. With `mode="local"` there can be nothing else in the transaction but messages."""
        return RequestSession(self._session())

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[S]:
        if self._at is not None:
            async with self._at.session(self._current()) as session:
                yield cast(S, session)
            return
        async with self._current().work_on(self._resource) as work:
            yield cast(S, work.session)

    @asynccontextmanager
    async def reading_session(self) -> AsyncIterator[S]:
        """Outside of any transaction of ours; rolled back at its end."""
        sessions = self._resource.connections.sessions
        async with sessions.reading(self.engine) if sessions is not None else AsyncSession(self.engine) as session:
            yield cast(S, session)
            await session.rollback()

    def action(self, function: Callable[..., Awaitable[T]]) -> "PreparedAction[Any, T] | Reservation[Any, T]":
        """Declare a function that works in this database, as a decorator. It gets a session first, then the arguments of the call."""
        name = f"{self.name}.{check_name(name_of(function), 'action', 40)}"
        self._check_declaring(f"action {name!r}")
        if self.mode != "local":
            return PreparedAction(name, function, self._current, self.session, self.reading_session)
        reservation: Reservation[Any, T] = Reservation(name, function, self._current, self._resource)
        self._participants.add_action(reservation)
        return reservation

    def outbox(
        self,
        publisher: Publisher | Publish | None = None,
        *,
        attempts: int = 20,
        lease: float = 60.0,
        pause: float = 60.0,
    ) -> Outbox:
        """Declares this database's outbox: messages that are sent in its transactions, of any mode, and published after the commit.

        `publisher` is a `Publisher` or a function `(topic, message)`; a synchronous one runs in worker threads. Without one, another
        program has to relay. A bad message becomes a dead letter after `attempts`, with a backoff of up to `pause` seconds. `lease` is
        twice the longest time, in seconds, that publishing one message may take. Raises BadRequest for an invalid argument, for a second
        outbox, and after the coordinator has been entered."""
        if attempts < 1 or lease <= 0 or pause <= 0:
            raise BadRequest(f"an outbox has 1 or more attempts, a lease and a pause above 0, not {attempts}, {lease} and {pause}")
        self._check_declaring(f"the outbox of {self.name!r}")
        if self._outbox is not None:
            raise BadRequest(f"{self.name} has an outbox already: use that one; its publisher can tell topics apart")
        self._outbox = Outbox(self._resource.connections, publisher, RelaySettings(attempts, lease, pause))
        self._participants.services.append(self._outbox)
        return self._outbox

    async def first(self, session: AsyncSession | AsyncConnection, consumer: str, message_id: str) -> bool:
        """Whether this consumer sees this message for the first time. Do what it asks for in the same transaction: then that happens once,
        however often the message comes within a week."""
        return await self._inbox.first(session, consumer, message_id)
