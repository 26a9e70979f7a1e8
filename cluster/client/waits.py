"""Reports the long waits of a client to `quorate.waits`. It samples the client's state, so that requests pay nothing for it."""

import asyncio
from collections.abc import Iterator

from quorate import waits
from quorate.cluster.client.client import Client

SAMPLE_COUNT = 4
"""The number of samples in `waits.NOTICE_S`."""


def report_waits(client: Client) -> None:
    """Reports each wait that outlasts NOTICE_S, until the client is closed."""
    client._network.tasks.start(_keep_reporting(client))


async def _keep_reporting(client: Client) -> None:
    ages: dict[tuple[str, object], int] = {}
    while True:
        ages = {wait: ages.get(wait, -1) + 1 for wait in _waits(client)}
        for (what, _), age in ages.items():
            if age == SAMPLE_COUNT:
                waits.report(what)
        await asyncio.sleep(waits.NOTICE_S / SAMPLE_COUNT)


def _waits(client: Client) -> Iterator[tuple[str, object]]:
    """Yields what the client is waiting for, with a value that distinguishes one long wait from a series of short ones."""
    network = client._network
    if any(each._leader.has_waiters for each in client._groups.values()):
        addresses = ",".join(each.address for each in network.endpoints if not each.is_extra)
        yield f"a leader among the nodes at {addresses}" if network.is_responsive else f"a connection to {addresses}", None
        return  # The nodes hold the status requests of the search.
    for endpoint in network.endpoints:
        if endpoint.connection is not None and (request_id := endpoint.connection.oldest_request_id):
            yield f"a response from {endpoint}", request_id
