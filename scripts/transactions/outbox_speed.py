"""Measures the throughput and latency of the outbox on a private PostgreSQL server with fsync enabled. Sample output:

    a backlog of 30,000 messages    6,604 per second
    concurrent send and publish     707 per second
    delay, same process             p50 4.0 ms, p99 6.4 ms
    delay, another process          p50 5.4 ms, p99 7.5 ms

The consumer is an async function that counts messages. The senders and the relay share one process and one event loop, so the second figure
includes the work of the 16 senders, which each send one message per transaction. The delay is measured from the end of the commit to the
call of the consumer, on an otherwise idle system.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.quantiles import quantile
from quorate.testkit import closed_loop
from quorate.testkit.databases.servers import PostgreSQL, running
from quorate.transactions import Outbox, OutboxMessage
from quorate.transactions.outbox.relay import RelaySettings
from quorate.transactions.sql.connections import Connections

BACKLOG = 30_000
PER_TRANSACTION = 500
"""The number of messages that each transaction adds to the backlog. The backlog is written before the measurement starts."""
SENDERS = 16
SENT = 10_000
DELAYS = 300
INTERVAL_S = 0.01


class Consumer:
    def __init__(self) -> None:
        self.count = 0
        self.last_at = 0.0
        self._awaited = 0
        self._is_reached = asyncio.Event()

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        self.count += 1
        self.last_at = time.perf_counter()
        if self.count == self._awaited:
            self._is_reached.set()

    async def until(self, count: int) -> None:
        self._awaited = count
        if self.count < count:
            self._is_reached.clear()
            await self._is_reached.wait()


@asynccontextmanager
async def program(url: str, consumer: Consumer | None = None) -> AsyncIterator[Outbox]:
    """Yields a running outbox. A relay publishes its messages only if `consumer` is given."""
    shop = Connections("shop", url)
    outbox = Outbox(shop, consumer and consumer.publish, RelaySettings(attempts=20, lease_s=60, backoff_s_max=60))
    await outbox.start()
    yield outbox
    await outbox.stop()
    await shop.close()


async def send(outbox: Outbox, count: int = 1) -> None:
    async with AsyncSession(outbox.engine) as session, session.begin():
        for number in range(count):
            await outbox.send(session, "orders", {"order": number})


async def backlog(url: str) -> None:
    async with program(url) as outbox:
        for _ in range(BACKLOG // PER_TRANSACTION):
            await send(outbox, PER_TRANSACTION)
    consumer = Consumer()
    began = time.perf_counter()
    async with program(url, consumer):
        await consumer.until(BACKLOG)
        report(f"a backlog of {BACKLOG:,} messages", f"{BACKLOG / (time.perf_counter() - began):,.0f} per second")


async def concurrent(url: str) -> None:
    consumer = Consumer()
    async with program(url, consumer) as outbox:
        began = time.perf_counter()
        await closed_loop.measure((send(outbox) for _ in range(SENT)), SENDERS)
        await consumer.until(SENT)
        report("concurrent send and publish", f"{SENT / (time.perf_counter() - began):,.0f} per second")


async def delay(outbox: Outbox, consumer: Consumer, where: str) -> None:
    delays = []
    for _ in range(DELAYS):
        await asyncio.sleep(INTERVAL_S)
        awaited = consumer.count + 1
        await send(outbox)
        committed = time.perf_counter()
        await consumer.until(awaited)
        delays.append((consumer.last_at - committed) * 1000)
    report(f"delay, {where}", f"p50 {quantile(delays, 0.5):.1f} ms, p99 {quantile(delays, 0.99):.1f} ms")


async def delays(url: str) -> None:
    consumer = Consumer()
    async with program(url, consumer) as outbox:
        await delay(outbox, consumer, "same process")
        async with program(url) as elsewhere:
            await delay(elsewhere, consumer, "another process")


def report(what: str, figure: str) -> None:
    print(f"{what:<32}{figure}", flush=True)


async def main() -> None:
    with running(PostgreSQL, is_synced=True) as server:
        for measure in backlog, concurrent, delays:
            await measure(server.url(await server.new_database(), "asyncpg"))


if __name__ == "__main__":
    uvloop.run(main())
