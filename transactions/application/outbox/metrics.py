"""Exports outbox metrics through the application's prometheus_client. See `Outbox.export`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache

from prometheus_client import CollectorRegistry, Gauge

from quorate.errors import QuorateError
from quorate.transactions.application.outbox.administration import OutboxStatus

PERIOD_S = 10.0
"""The interval between updates. Each update counts the rows of the table."""


@cache
def gauges(registry: CollectorRegistry) -> tuple[Gauge, Gauge, Gauge]:
    """Returns the gauges, which all outboxes of a process share. The `database` label distinguishes the outboxes."""
    return (
        Gauge("quorate_outbox_waiting", "messages that have not been published yet", ["database"], registry=registry),
        Gauge("quorate_outbox_oldest_seconds", "age of the oldest unpublished message", ["database"], registry=registry),
        Gauge("quorate_outbox_dead_letters", "messages that have become dead letters", ["database"], registry=registry),
    )


async def measure(registry: CollectorRegistry, read_status: Callable[[], Awaitable[OutboxStatus]]) -> None:
    """Updates the gauges until it is cancelled. While the database is unreachable, the gauges keep their last values."""
    waiting, oldest, dead = gauges(registry)
    while True:
        with suppress(QuorateError):
            found = await read_status()
            waiting.labels(found.database).set(found.waiting)
            oldest.labels(found.database).set(found.oldest_ms / 1000)
            dead.labels(found.database).set(found.dead)
        await asyncio.sleep(PERIOD_S)
