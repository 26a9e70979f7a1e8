"""The connection handling that all broker publishers share."""

import asyncio

from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.publisher import Broker


class MemoryBroker(Broker[object]):
    label, library = "memory", ("asyncio", "asyncio", "")

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        await self.connection()

    async def _connect(self) -> object:
        await asyncio.sleep(0)
        return object()

    def _is_lost(self, connection: object) -> bool:
        return False

    async def _disconnect(self, connection: object) -> None:
        pass


async def test_concurrent_callers_share_one_connection_until_it_is_closed() -> None:
    broker = MemoryBroker("memory://")
    first, second = await asyncio.gather(broker.connection(), broker.connection())
    await broker.close()
    assert first is second
    assert first is not await broker.connection()
