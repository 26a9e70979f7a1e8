"""A small service on a simulated node, for tests of single rules of transactions."""

import asyncio
from contextvars import Context
from functools import wraps

import pytest

from quorate import logs
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions import Coordinator, Refused


class Shop:
    """A service whose step `attempt` runs any body, and whose other steps only record their calls."""

    def __init__(self, client) -> None:
        self.client, self.calls = client, []
        self.coordinator = Coordinator(client, service="shop")
        self.begin, self.keys = self.coordinator.begin, self.coordinator.keys()

        async def attempt():
            await self.body()

        async def undo():
            self.calls.append("undo")

        async def email():
            self.calls.append("email")

        self.attempt, self.email = self.coordinator.action(attempt), self.coordinator.action(email)
        self.attempt.cancel(undo)

    async def refused_after(self, work) -> None:
        async def body():
            await work()
            raise Refused("sold out")

        self.body = body
        with pytest.raises(Refused, match="sold out"):
            await self.attempt()

    async def call(self, tx, work) -> None:
        async def serve(header):
            async with self.coordinator.join(header) as joined:
                await work()
                return await joined.vote()

        tx.record_vote(await asyncio.create_task(serve(await tx.invite()), context=Context()), service="the warehouse")


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(logs, "_warned", set())
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("application")
        shop = Shop(client)
        shop.run = lambda work: cluster.run(process.spawn(work))
        yield shop


def simulated(test):
    def run(**fixtures):
        fixtures["shop"].run(test(**fixtures))

    return wraps(test)(run)


def has_warned(text: str) -> bool:
    return any(text in warning for warning in logs._warned)
