"""A service with one durable saga on a simulated node. A test replaces the bodies of its function and steps, as a release would."""

import asyncio
from functools import wraps

import pytest

from quorate.cluster.config.settings import TimingConfig
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions import Coordinator, branch_key
from quorate.transactions.model.sagas.commands import Intervention
from tests.support.waiting import until

SETTINGS = RunSettings(nodes=1, timing=TimingConfig(election_timeout_ms=3000, heartbeat_ms=1000, lease_ms=1200))


class Service:
    """`book` has a cancel handler, `hold` also has a confirm handler, and `ship` has neither. All run `step`."""

    def __init__(self, client, *, version=1, calls=None, book="book", concurrency=None, **retries) -> None:
        self.client, self.calls, self.branch_keys = client, [] if calls is None else calls, []
        self.coordinator = Coordinator(client, service="shop")
        self.keys = self.coordinator.keys()
        self.step = lambda value: asyncio.sleep(0, value)
        self.handle, self.notes = lambda: asyncio.sleep(0), []
        self.book, self.hold, self.ship = (self._action(name, retries) for name in (book, "hold", "ship"))
        self.book.cancel(self._handler("cancel"))
        self.hold.cancel(self._handler("cancel"))
        self.hold.confirm(self._handler("confirm"))

        async def order(saga, note=None):
            self.notes.append(note)
            return await self.function(saga)

        self.order = self.coordinator.saga("order", version=version, timeout=100, retention=60, concurrency=concurrency)(order)

    def _action(self, name, retries):
        async def step(value=None):
            self.calls.append(name)
            self.branch_keys.append(branch_key())
            return await self.step(value)

        step.__name__ = name
        return self.coordinator.action(step, **retries)

    def _handler(self, kind):
        async def handler(value=None, *, result):
            self.calls.append(f"{kind} {result}")
            await self.handle()

        return handler

    async def start(self, function, id="7"):
        self.function = function
        return await self.order.start(id)

    @property
    def log(self):
        return self.coordinator._sagas.log

    async def retry(self, function=None) -> None:
        self.function = function or self.function
        await self.log.intervene("shop/order/7", Intervention.RETRY)


def in_turn(*operations):
    """Returns a saga's function that awaits each operation, and returns the last result."""

    async def function(saga):
        return [await operation(saga) for operation in operations][-1]

    return function


async def fail(error):
    raise error


async def reached(run, state):
    async def status_in_state():
        return (status := await run.status()).state == state and status

    return await until(status_in_state, f"the run is {state}")


@pytest.fixture
def shop():
    with quiet_cluster(1, SETTINGS) as cluster:
        cluster.run_for(3 * SECOND)
        client, process = cluster.client("application")
        shop = Service(client)
        shop.cluster, shop.run = cluster, lambda work: cluster.run(process.spawn(work))
        yield shop
        assert [] == cluster.loop.problems


def with_worker(test):
    """Runs a test in the simulation, inside the service's `run_sagas` block."""

    async def inside(shop, **fixtures):
        async with shop.coordinator, shop.coordinator.run_sagas():
            await test(shop=shop, **fixtures)

    return wraps(test)(lambda **fixtures: fixtures["shop"].run(inside(**fixtures)))


def with_steps(**retries):
    """Does what `with_worker` does, for a service whose steps have a retry policy."""

    def decorate(test):
        def run(shop, **fixtures):
            service = Service(shop.client, **retries)
            service.cluster, service.run = shop.cluster, shop.run
            return with_worker(test)(shop=service, **fixtures)

        return wraps(test)(run)

    return decorate
