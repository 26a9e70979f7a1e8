"""The cost of one decision, registration or call is the same with 1,000 participants as with 100."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from itertools import count as numbers
from random import Random

import pytest

from quorate import DistributedRateLimiter, InMemoryBackend, Instance, Registration, ServiceClient
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.support.clocks import spin
from tests.support.primitives.costs import CROWDS, GROWTH_MAX, Cost, assert_no_growth, counting_in_memory, counting_on_nodes
from tests.support.primitives.lines import counting_lines

Scenario = Callable[[Callable[[], object], Cost, int], Awaitable[Cost]]
"""Takes a function that makes a process's `on=`, the running totals and the size of the crowd. Returns the cost per operation."""


def measure_in_memory(scenario: Scenario, count: int) -> Cost:
    async def run() -> Cost:
        loop = asyncio.get_running_loop()

        class VirtualTiming:
            now_ms = staticmethod(lambda: round(loop.time() * 1000))
            call_later = staticmethod(lambda delay_ms, callback: loop.call_later(delay_ms / 1000, callback))

        memory = InMemoryBackend(clock=VirtualTiming())
        return await scenario(lambda: memory, total, count)

    with counting_in_memory() as total:
        return asyncio.run(run())


def measure_on_cluster(scenario: Scenario, count: int) -> Cost:
    with counting_on_nodes() as total, quiet_cluster(1) as cluster:
        # A new cluster defers the newer commands until its first leader has recorded the command version.
        assert cluster.run_until(lambda: all(replica.applier.machine.version for replica in cluster.replicas()), SECOND // 5)
        names = (f"p{number}" for number in numbers())
        _, process = cluster.client(next(names))
        task = process.spawn(scenario(lambda: cluster.client(next(names))[0], total, count))
        assert cluster.run_until(task.done, 3_600 * SECOND)
        return task.result()


async def many_keys(mode: str, connect, total: Cost, count: int) -> Cost:
    limiter = DistributedRateLimiter("api", rate="100/h", on=connect(), mode=mode)
    before = replace(total)
    assert all(decision.allowed for decision in await asyncio.gather(*(limiter.take(f"{number:04}") for number in range(count))))
    await asyncio.sleep(1)  # followers apply the last entries after the answer
    return (total - before).per(count)


async def many_waiters(mode: str, connect, total: Cost, count: int) -> Cost:
    limiter = DistributedRateLimiter("api", rate="20/s", on=connect(), mode=mode)
    before = replace(total)
    await asyncio.gather(*(limiter.wait() for _ in range(count)))
    return (total - before).per(count)


async def many_processes(mode: str, connect, total: Cost, count: int) -> Cost:
    """Each process joins, takes from one common key, and stays for some seconds."""

    async def take(number: int, limiter: DistributedRateLimiter) -> None:
        await asyncio.sleep(2 * number / count)
        assert (await limiter.take()).allowed
        await asyncio.sleep(4)

    limiters = [DistributedRateLimiter("api", rate="10000/h", on=connect(), mode=mode) for _ in range(count)]
    before = replace(total)
    await asyncio.gather(*(take(*each) for each in enumerate(limiters)))
    assert {(count, False)} == {(limiter._share.parts, limiter._is_disconnected) for limiter in limiters}
    return (total - before).per(count)


async def many_instances(connect, total: Cost, count: int) -> Cost:
    """One more instance registers, receives a call from a ServiceClient that knows all the others, and leaves."""
    service = ServiceClient("billing", on=connect())

    async def call(instance: Instance) -> None:
        pass

    async with AsyncExitStack() as stack:
        others = [Registration("billing", address=f"host-{number:04}:80", on=connect()) for number in range(count)]
        await asyncio.gather(*map(stack.enter_async_context, others))
        assert count == len(await service.instances())
        on, before = connect(), replace(total)
        for _ in range(5):
            async with Registration("billing", address="newcomer:80", on=on):
                await asyncio.sleep(0.05)
                assert count + 1 == len(await service.instances())
                await service.call(call)
        return (total - before).per(5)


def scenarios(*modes: str) -> list[object]:
    limits = [(scenario, mode) for scenario in (many_keys, many_waiters, many_processes) for mode in modes]
    return [
        *(
            pytest.param(partial(scenario, mode), id=f"{scenario.__name__}-{mode}", marks=[] if mode == "quota" else [pytest.mark.full])
            for scenario, mode in limits
        ),
        many_instances,
    ]


@pytest.mark.full
@pytest.mark.parametrize("scenario", scenarios("local", "quota", "strict"))
def test_costs_do_not_grow_in_memory(scenario: Scenario) -> None:
    assert_no_growth(*(measure_in_memory(scenario, count) for count in CROWDS))


@pytest.mark.full
@pytest.mark.parametrize("scenario", scenarios("local", "owner", "quota", "strict"))
def test_costs_do_not_grow_on_a_cluster(scenario: Scenario) -> None:
    assert_no_growth(*(measure_on_cluster(scenario, count) for count in CROWDS))


@pytest.mark.full
async def test_the_work_for_a_change_and_a_call_does_not_grow_with_the_instances() -> None:
    async def call(instance: Instance) -> None:
        pass

    async def measure(count: int) -> int:
        memory = InMemoryBackend()
        service = ServiceClient("billing", on=memory, rng=Random(1))
        async with AsyncExitStack() as stack:
            for number in range(count):
                await stack.enter_async_context(Registration("billing", address=f"host-{number}:80", on=memory))
            await service.call(call)
            with counting_lines() as lines:
                for _ in range(5):
                    async with Registration("billing", address="newcomer:80", on=memory):
                        await spin()
                        await service.call(call)
        return lines.count

    small, large = [await measure(count) for count in CROWDS]
    assert large <= GROWTH_MAX * small


async def test_a_service_that_applies_changes_one_by_one_agrees_with_one_that_reads_everything() -> None:
    memory, rng = InMemoryBackend(), Random(1)
    service = ServiceClient("billing", on=memory, tag="v2")
    entered: list[Registration] = []
    for _ in range(60):
        for _ in range(rng.choice((1, 1, 3, 16, 17))):
            if entered and rng.random() < 0.5:
                await entered.pop(rng.randrange(len(entered))).__aexit__(None, None, None)
            else:
                settings = {"address": f"host-{rng.randrange(5)}:80", "weight": rng.randint(1, 3), "tags": [rng.choice(("v1", "v2"))]}
                entered.append(await Registration("billing", on=memory, **settings).__aenter__())
        await spin()
        assert set(await ServiceClient("billing", on=memory, tag="v2").instances()) == set(await service.instances())
