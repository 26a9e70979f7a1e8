"""Local message tables in the metrics of a program that uses prometheus_client: see `Outbox.export`."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Gauge

from quorate.errors import QuorateError
from quorate.transactions.outbox.administration import Survey

PERIOD_S = 10.0
"""Between two looks: each counts the rows of the table."""


class Gauges(NamedTuple):
    waiting: Gauge
    oldest: Gauge
    dead: Gauge


@cache
def gauges(registry: CollectorRegistry) -> Gauges:
    """Shared by all outboxes of a program, which differ in the label `database`."""
    return Gauges(
        Gauge("quorate_outbox_waiting", "messages that are not published yet", ["database"], registry=registry),
        Gauge("quorate_outbox_oldest_seconds", "age of the oldest of them", ["database"], registry=registry),
        Gauge("quorate_outbox_dead_letters", "messages that were given up", ["database"], registry=registry),
    )


async def measure(registry: CollectorRegistry, survey: Callable[[], Awaitable[Survey]]) -> None:
    """For ever. While the database cannot be reached, the last figures stand."""
    shown = gauges(registry)
    while True:
        try:
            found = await survey()
        except QuorateError:
            pass
        else:
            shown.waiting.labels(found.database).set(found.waiting)
            shown.oldest.labels(found.database).set(found.oldest_ms / 1000)
            shown.dead.labels(found.database).set(found.dead)
        await asyncio.sleep(PERIOD_S)
