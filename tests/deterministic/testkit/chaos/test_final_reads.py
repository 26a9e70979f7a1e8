"""The timeout of the final reads applies to each read, however much a run has left behind."""

import asyncio
from contextlib import closing, nullcontext
from random import Random

import pytest

from quorate.errors import Unavailable
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.memory import MemoryStore
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.primitives import QueuesWorkload
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.engine_simulator.world.schedule import Schedule
from quorate.testkit.node_simulator.loop import SimulatedLoop
from tests.support.clocks import VirtualClock

BACKLOG = 50
TIMEOUT_S = 5


def jobs_left_after_draining(round_trip_s):
    class DistantStore(MemoryStore):
        delay_s = 0

        async def transaction(self, *arguments, **options):
            await asyncio.sleep(self.delay_s)
            return await super().transaction(*arguments, **options)

        async def exchange_jobs(self, command):
            await asyncio.sleep(self.delay_s)
            return await super().exchange_jobs(command)

    class InMemory(QueuesWorkload):
        def _connect(self, address):
            return nullcontext(backend)

    async def drain():
        with Recorder(now_ns=clock.now_ns) as recorder:
            async with InMemory(Load(keys=1), {"n1": ""}, recorder, clock, 1) as workload:
                queue = workload._queue(backend, 0)
                for number in range(BACKLOG):
                    await queue.put(str(number))
                store.delay_s = round_trip_s
                await workload.read_back("n1", TIMEOUT_S)
                return await queue.size()

    clock = VirtualClock()
    store = DistantStore(clock)
    backend = KeyBackend(store)
    with closing(SimulatedLoop(Schedule(Random(1)))) as loop:
        return loop.run_until_complete(drain())


def test_a_backlog_is_drained_although_that_takes_longer_than_the_timeout():
    assert 0 == jobs_left_after_draining(round_trip_s=TIMEOUT_S / 10)


def test_a_single_job_that_takes_longer_than_the_timeout_fails_the_read():
    with pytest.raises(Unavailable, match="the final read through n1 could not take a job from queue 0 within 5 s"):
        jobs_left_after_draining(round_trip_s=2 * TIMEOUT_S)
