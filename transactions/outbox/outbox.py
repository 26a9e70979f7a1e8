"""`Outbox`: a program sends messages in its own transactions, and they are published once these have committed."""

import asyncio
from collections.abc import Mapping
from secrets import token_hex
from typing import TYPE_CHECKING

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.clock import unix_ms
from quorate.errors import BadRequest, Unavailable
from quorate.logs import application_logger
from quorate.transactions.client.participants import Service
from quorate.transactions.outbox.administration import Administration, Survey
from quorate.transactions.outbox.message import NAME_LENGTH_MAX, OutboxMessage, encode, encode_headers
from quorate.transactions.outbox.notices import listen, notify
from quorate.transactions.outbox.publisher import Destination, Publish, Publisher
from quorate.transactions.outbox.relay import Relay, RelaySettings
from quorate.transactions.outbox.store import Store
from quorate.transactions.sql.connections import Connections

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from sqlalchemy.pool import ConnectionPoolEntry

HAS_SENT = "quorate_has_sent"
"""Noted at a connection until it is back in its pool: by then its transaction has ended."""
DELAY_S_MAX = 30 * 24 * 3600.0


class Outbox(Service):
    """Made by `Database.outbox`."""

    def __init__(self, connections: Connections, publisher: Publisher | Publish | None, settings: RelaySettings) -> None:
        self._connections = connections
        self._store = Store(connections)
        self._is_created = False
        self._creating = asyncio.Lock()
        self._publisher = publisher
        self._destination = None if publisher is None else Destination(publisher)
        self._settings = settings
        self._relay: Relay | None = None
        self._has_sent = asyncio.Event()
        """A transaction with messages has ended, which another process has to publish."""
        self._notices: asyncio.Task[None] | None = None
        self._registry: CollectorRegistry | None = None
        self._measuring: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<Outbox {self._connections.name}>"

    @property
    def engine(self) -> AsyncEngine:
        """Whose transactions may send."""
        return self._connections.engine

    async def send(
        self,
        session: AsyncSession | AsyncConnection,
        topic: str,
        body: object,
        *,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
        delay: float = 0.0,
    ) -> str:
        """Published if, and only if, the session's transaction commits. `body` is bytes, or what JSON can hold. Messages of one topic and
        `key` are published in order. `delay` is in seconds. Gives the message's id."""
        for what, name in ("topic", topic), ("key", key):
            if name is not None and not 0 < len(name) <= NAME_LENGTH_MAX:
                raise BadRequest(f"a message's {what} has 1 to {NAME_LENGTH_MAX} characters, not {len(name)}")
        if not 0 <= delay <= DELAY_S_MAX:
            raise BadRequest(f"a message's delay is 0 to {DELAY_S_MAX:.0f} seconds, not {delay!r}")
        message = OutboxMessage(f"{unix_ms():012x}{token_hex(10)}", topic, *encode(body), key, headers or {})
        if headers:
            encode_headers(headers)  # Refuses them before the caller's transaction is touched.
        await self._create()
        connection = await own_connection(self._connections, session)
        await self._store.add(connection, message, delay)
        connection.info[HAS_SENT] = True
        return message.id

    async def survey(self) -> Survey:
        """What waits, who has claimed it, and what was given up: for health checks, and metrics of your own."""
        return await Administration(self._connections).survey()

    def export(self, registry: "CollectorRegistry | None" = None) -> None:
        """Tell prometheus_client what waits, from `async with` the Coordinator on."""
        from prometheus_client import REGISTRY

        self._registry = registry or REGISTRY

    async def _create(self) -> None:
        async with self._creating:
            if not self._is_created:
                await self._store.create()
                self._is_created = True

    async def start(self) -> None:
        self._has_sent = asyncio.Event()  # an event belongs to one event loop
        try:
            await self._create()
        except Unavailable as error:
            application_logger().warning("a database cannot be reached yet", database=self._connections.name, reason=str(error))
        if self._publisher is not None:
            self._destination = Destination(self._publisher)  # Its semaphore belongs to one event loop too.
            self._relay = Relay(self._connections.name, self._store, self._destination, self._settings)
            self._relay.start()
        if self._connections.dialect.label == "PostgreSQL":
            notices = notify(self._connections, self._has_sent) if self._relay is None else listen(self._connections, self._relay.wake)
            self._notices = asyncio.create_task(notices)
        if self._registry is not None:
            from quorate.transactions.outbox.metrics import measure

            self._measuring = asyncio.create_task(measure(self._registry, self.survey))
        event.listen(self._connections.engine.sync_engine, "checkin", self._on_checkin)

    async def stop(self) -> None:
        if event.contains(self._connections.engine.sync_engine, "checkin", self._on_checkin):
            event.remove(self._connections.engine.sync_engine, "checkin", self._on_checkin)
        if running := [task for task in (self._notices, self._measuring) if task is not None]:
            for task in running:
                task.cancel()
            await asyncio.wait(running)
            self._notices = self._measuring = None
        if self._relay is not None:
            await self._relay.stop()
            self._relay = None
        if self._destination is not None:
            await self._destination.close()

    def _on_checkin(self, _: object, entry: "ConnectionPoolEntry") -> None:
        if not entry.info.pop(HAS_SENT, False):
            return
        if self._relay is not None:
            self._relay.wake()
        else:
            self._has_sent.set()


async def own_connection(connections: Connections, session: AsyncSession | AsyncConnection) -> AsyncConnection:
    """The one on which the caller's transaction runs. BadRequest if that is in another database."""
    connection = session if isinstance(session, AsyncConnection) else await session.connection()
    if connection.sync_engine.pool is not connections.engine.sync_engine.pool:
        raise connections.bad(f"the session belongs to another engine: make it with {connections.name}.engine")
    return connection
