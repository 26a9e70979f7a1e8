"""Local message tables in the metrics of a program that uses prometheus_client: see `Outbox.export`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache

from prometheus_client import CollectorRegistry, Gauge

from quorate.errors import QuorateError
from quorate.transactions.outbox.administration import Survey

PERIOD_S = 10.0
"""Between two looks: each counts the rows of the table."""


@cache
def gauges(registry: CollectorRegistry) -> tuple[Gauge, Gauge, Gauge]:
    """Shared by all outboxes of a program, which differ in the label `database`."""
    return (
        Gauge("quorate_outbox_waiting", "messages that are not published yet", ["database"], registry=registry),
        Gauge("quorate_outbox_oldest_seconds", "age of the oldest of them", ["database"], registry=registry),
        Gauge("quorate_outbox_dead_letters", "messages that were given up", ["database"], registry=registry),
    )


async def measure(registry: CollectorRegistry, survey: Callable[[], Awaitable[Survey]]) -> None:
    """For ever. While the database cannot be reached, the last figures stand."""
    waiting, oldest, dead = gauges(registry)
    while True:
        with suppress(QuorateError):
            found = await survey()
            waiting.labels(found.database).set(found.waiting)
            oldest.labels(found.database).set(found.oldest_ms / 1000)
            dead.labels(found.database).set(found.dead)
        await asyncio.sleep(PERIOD_S)
