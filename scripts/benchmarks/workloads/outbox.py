"""Measures the throughput and latency of the outbox on a private PostgreSQL server with fsync enabled.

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

from benchmarks.run import Run
from quorate.quantiles import quantile
from quorate.testkit import closed_loop
from quorate.testkit.databases.servers import PostgreSQL, running
from quorate.transactions import Outbox, OutboxMessage
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections

PER_TRANSACTION = 500
"""The number of messages that each transaction adds to the backlog. The backlog is written before the measurement starts."""
SENDERS = 16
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


async def backlog(url: str, run: Run) -> None:
    async with program(url) as outbox:
        for left in range(count := run.options.count, 0, -PER_TRANSACTION):
            await send(outbox, min(left, PER_TRANSACTION))
    consumer = Consumer()
    began = time.perf_counter()
    async with program(url, consumer):
        await consumer.until(count)
        run.record(0, "messages per second from a backlog", "outbox", count / (time.perf_counter() - began))


async def concurrent(url: str, run: Run) -> None:
    consumer = Consumer()
    async with program(url, consumer) as outbox:
        count, began = run.options.count // 3, time.perf_counter()
        await closed_loop.measure((send(outbox) for _ in range(count)), SENDERS)
        await consumer.until(count)
        run.record(0, "messages per second, sent and published", "outbox", count / (time.perf_counter() - began))


async def delay(outbox: Outbox, consumer: Consumer, where: str, run: Run) -> None:
    delays = []
    for _ in range(DELAYS):
        await asyncio.sleep(INTERVAL_S)
        awaited = consumer.count + 1
        await send(outbox)
        committed = time.perf_counter()
        await consumer.until(awaited)
        delays.append((consumer.last_at - committed) * 1000)
    for percent in 50, 99:
        run.record(0, f"p{percent} of the delay (ms)", where, quantile(delays, percent / 100))


async def delays(url: str, run: Run) -> None:
    consumer = Consumer()
    async with program(url, consumer) as outbox:
        await delay(outbox, consumer, "same process", run)
        async with program(url) as elsewhere:
            await delay(elsewhere, consumer, "another process", run)


async def measure_all(server: PostgreSQL, run: Run) -> None:
    for part in backlog, concurrent, delays:
        await part(server.url(await server.new_database(), "asyncpg"), run)


def measure(run: Run) -> None:
    with running(PostgreSQL, inside=run.data, is_synced=True) as server:
        uvloop.run(measure_all(server, run))
