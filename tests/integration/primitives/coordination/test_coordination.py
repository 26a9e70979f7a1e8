"""Queues, barriers, latches and counters meet their contracts in memory and on a Quorate node in this process."""

import asyncio
from contextlib import AsyncExitStack, contextmanager
from types import SimpleNamespace

import pytest

from quorate import Barrier, Counter, InMemoryBackend, Latch, Queue, connect
from quorate.primitives.backends.keys.backend import KeyBackend
from tests.contracts.backends import LONG_S, name
from tests.contracts.coordination import CoordinationContract
from tests.contracts.coordination_scaling import CoordinationScalingContract, do_job, meet
from tests.support.cluster.node.single_node import alone, running
from tests.support.primitives.backends import ClusterWorld
from tests.support.primitives.costs import counting_in_memory, meter_of
from tests.support.waiting import PATIENCE_S

__all__ = ["name"]


class TestInMemory(CoordinationContract, CoordinationScalingContract):
    @pytest.fixture
    def world(self):
        memory = InMemoryBackend()

        async def backend():
            return KeyBackend(memory.store)

        @contextmanager
        def cut_off(backend):
            memory.expire_leases()
            yield

        with counting_in_memory() as total:
            yield SimpleNamespace(backend=backend, cut_off=cut_off, cost=meter_of(total))


class TestNode(CoordinationContract):
    @pytest.fixture
    async def world(self, tmp_path):
        async with running(config := alone(tmp_path)), AsyncExitStack() as clients:
            yield ClusterWorld(clients, [config.client_address])


@pytest.mark.full
def test_primitives_that_are_declared_without_an_event_loop_work_in_one_loop_after_another(tmp_path):
    config = alone(tmp_path)
    client = connect(config.client_address, timeout=PATIENCE_S)
    queue, barrier = Queue("mail", on=client, maxsize=1, ttl=LONG_S), Barrier("round", parties=2, on=client, ttl=LONG_S)
    latch, counter = Latch("ready", count=1, on=client), Counter("hits", on=client)

    async def use() -> int:
        async with running(config), client:
            assert [b"1", b"2"] == (await asyncio.gather(do_job(queue), do_job(queue), queue.put("1"), queue.put("2")))[:2]
            await asyncio.gather(meet(barrier), meet(barrier), latch.wait(), latch.count_down())
            return await counter.add()

    assert [1, 2] == [asyncio.run(use()), asyncio.run(use())]
