"""A publisher that fails as a test tells it to, and an outbox that relays to it."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.waiting import until

FAST = RelaySettings(attempts=3, lease_s=60, backoff_s_max=0.01)


class Receiver:
    """Records the messages that it receives. `answer` may raise or wait instead."""

    def __init__(self, answer: Callable[[object], Awaitable[None]] | None = None) -> None:
        self.received: list[object] = []
        self.attempts: Counter[object] = Counter()
        self._answer = answer

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        body = message.body
        self.attempts[body] += 1
        if self._answer is not None:
            await self._answer(body)
        self.received.append(body)

    async def until_received(self, *bodies: object) -> None:
        await until(lambda: set(bodies) <= set(self.received))


@asynccontextmanager
async def relaying(shop: Connections, receiver: Receiver | None, settings: RelaySettings = FAST) -> AsyncIterator[Outbox]:
    outbox = Outbox(shop, receiver and receiver.publish, settings)
    await outbox.start()
    try:
        yield outbox
    finally:
        await outbox.stop()
