"""A latch opens with its last count; a counter loses nothing and counts nothing twice."""

import asyncio

import pytest

from quorate import BadRequest, Busy, Counter, InMemoryBackend, Latch, ManualClock
from quorate.cluster.kv_api.commands import put
from quorate.primitives.coordination.counting import RECHECK_S
from tests.deterministic.primitives.log_entries import CountingBackend
from tests.support.clocks import spin


async def test_a_latch_opens_for_all_with_the_last_count() -> None:
    memory = InMemoryBackend()
    latch = Latch("migrated", count=3, on=memory)
    waiting = [asyncio.create_task(Latch("migrated", count=3, on=memory).wait()) for _ in range(3)]
    await latch.count_down()
    await latch.count_down()
    await spin()

    assert [False] * 3 == [task.done() for task in waiting]
    assert 1 == await latch.remaining()
    await latch.count_down()
    await asyncio.gather(*waiting)
    await latch.wait(timeout=0)
    await latch.count_down()
    assert 0 == await latch.remaining()


async def test_a_latch_timeout_reports_the_remaining_count() -> None:
    clock = ManualClock()
    latch = Latch("migrated", count=3, on=InMemoryBackend(clock=clock))
    waiting = asyncio.create_task(latch.wait(timeout=60))
    await spin()
    await latch.count_down()
    await spin()
    clock.advance(59.9)
    await spin()
    assert not waiting.done()
    clock.advance(0.1)

    with pytest.raises(Busy, match="latch migrated is still closed: 2 of 3 count_down calls are outstanding"):
        await waiting
    with pytest.raises(Busy, match="2 of 3"):
        await latch.wait(timeout=0)


async def test_a_large_latch_opens_at_once_with_the_last_count() -> None:
    latch = Latch("migrated", count=50, on=InMemoryBackend(clock=ManualClock()))
    waiting = asyncio.create_task(latch.wait())
    for _ in range(50):
        await spin()
        assert not waiting.done()
        await latch.count_down()
    await latch.reset()
    await spin()

    assert waiting.done()


@pytest.mark.parametrize("timeout", [None, 1])
async def test_a_large_latch_opens_when_clients_of_the_previous_release_count(timeout: float | None) -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    waiting = asyncio.create_task(Latch("migrated", count=50, on=memory).wait(timeout=timeout))
    await spin()
    await memory.store.transaction([], [put("_quorate/latch/migrated\0", "")] * 50)
    clock.advance(timeout or RECHECK_S)

    await waiting


async def test_a_reset_latch_starts_counting_again() -> None:
    latch = Latch("migrated", count=1, on=InMemoryBackend())
    await latch.count_down()
    await latch.reset()

    assert 1 == await latch.remaining()


async def test_a_counter_adds_up_amounts_of_any_size_and_sign() -> None:
    memory = InMemoryBackend()
    counter = Counter("hits", on=memory)
    amounts = [1, 1, 5, -3, 0, 2**63 - 1, -(2**63 - 1), 1 - 2**40, 1000]
    sums = [await counter.add(amount) for amount in amounts]

    assert [sum(amounts[: end + 1]) for end in range(len(amounts))] == sums
    assert sum(amounts) == await Counter("hits", on=memory).get()
    with pytest.raises(BadRequest, match="must fit in 63 bits"):
        await counter.add(2**63)


async def test_a_counter_is_swapped_only_if_it_has_the_expected_value() -> None:
    counter = Counter("hits", on=InMemoryBackend())
    await counter.add(7)

    assert not await counter.compare_and_swap(expected=6, value=0)
    assert await counter.compare_and_swap(expected=7, value=-2)
    assert -2 == await counter.get()


async def test_an_update_costs_one_log_entry_and_a_read_costs_none() -> None:
    backend = CountingBackend()
    await backend.entries()
    latch, counter = Latch("migrated", count=2, on=backend), Counter("hits", on=backend)
    await asyncio.gather(latch.wait(), latch.count_down(), latch.count_down(), *(counter.add(1_000_003) for _ in range(10)))

    assert 10_000_030 == await counter.get()
    assert 12 == await backend.entries()
