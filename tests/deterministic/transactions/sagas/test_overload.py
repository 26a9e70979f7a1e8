"""Bursts of signals and of reconnections slow a saga down, but break none of its limits."""

import asyncio

import pytest

from quorate.errors import Overloaded
from quorate.transactions.node.coordinator.sagas import transitions
from tests.deterministic.transactions.sagas.service import Service, reached, shop, with_worker
from tests.support.transactions.simulated_shop import simulated
from tests.support.waiting import until

__all__ = ["shop"]


@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize("limits", [{"JOURNAL_BYTES_MAX": 1_000}, {"STEPS_MAX": 8, "UNREAD_MAX": 8}], ids=["bytes", "count"])
@with_worker
async def test_unread_signals_slow_their_sender_and_leave_the_journal_its_room(shop, monkeypatch, limits, has_id):
    for name, value in limits.items():
        monkeypatch.setattr(transitions, name, value)

    async def function(saga):
        await saga.wait("go")
        return [await shop.book(bytes(100)) for _ in range(4)]

    await reached(run := await shop.start(function), "waiting")
    with pytest.raises(Overloaded, match="no room"):
        for number in map(str, range(10)):
            await (run.signal("event", bytes(100), id=number) if has_id else run.signal(number, bytes(100)))
    await run.signal("go")

    assert 4 == len(await run.result(timeout=10))


@pytest.mark.parametrize("outage_s", [3, 10])
def test_the_concurrency_holds_while_all_workers_lose_their_connections(shop, outage_s):
    cluster, running, counts = shop.cluster, [], []

    async def step(_):
        running.append(None)
        counts.append(len(running))
        await asyncio.sleep(outage_s + 10)
        running.pop()

    async def serve(service):
        service.step, service.function = step, lambda _: service.book()
        async with service.coordinator, service.coordinator.run_sagas():
            await has_ended.wait()

    def connect(process, *, is_connected):
        pairs = [pair for node in cluster.hosts for pair in ((process.name, node), (node, process.name))]
        (cluster.restore if is_connected else cluster.cut)(pairs)

    @simulated
    async def scenario(shop):
        clients = [cluster.client(name) for name in ("first", "second")]
        serving = [clients[0][1].spawn(serve(Service(clients[0][0], concurrency=1)))]
        async with shop.coordinator:
            run = await shop.order.start("7")
            await until(lambda: running)
            serving.append(clients[1][1].spawn(serve(Service(clients[1][0], concurrency=1))))
            await asyncio.sleep(1)
            for _, process in clients:
                cluster.streams.died(process, power_loss=False)  # This only resets its connections.
            await asyncio.sleep(0.001)
            for _, process in clients:
                connect(process, is_connected=False)
            await asyncio.sleep(outage_s)
            for _, process in reversed(clients):
                connect(process, is_connected=True)
                await asyncio.sleep(3)
            await run.result(timeout=60)
        has_ended.set()
        await asyncio.wait(serving)

    has_ended = asyncio.Event()
    scenario(shop=shop)

    assert [1] == counts
