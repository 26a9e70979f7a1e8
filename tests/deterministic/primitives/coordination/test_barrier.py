"""Parties enter and leave each round of a barrier together, and none waits for a party that has gone."""

import asyncio

import pytest

from quorate import Barrier, BarrierBroken, Busy, InMemoryBackend, ManualClock, Unavailable
from quorate.cluster.kv.views import Past
from quorate.cluster.kv_api import commands
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.coordination.barrier import SMALL_PARTIES_MAX
from tests.deterministic.primitives.log_entries import CountingBackend
from tests.support.clocks import spin


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def memory(clock: ManualClock) -> InMemoryBackend:
    return InMemoryBackend(clock=clock)


async def test_all_parties_enter_and_leave_each_round_together(memory: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=4, on=memory)
    events: list[tuple[int, str]] = []
    numbers: list[set[int]] = [set(), set(), set()]

    async def party(pause: int) -> None:
        for round in range(3):
            for _ in range(pause):
                await asyncio.sleep(0)
            events.append((round, "comes"))
            async with barrier as number:
                numbers[round].add(number)
                events.append((round, "begins"))
                for _ in range(pause):
                    await asyncio.sleep(0)
                events.append((round, "is done"))
            events.append((round, "leaves"))

    await asyncio.gather(*(party(pause) for pause in (0, 1, 5, 30)))

    for round in range(3):
        of_round = [what for number, what in events if number == round]
        assert "begins" not in of_round[:4]
        assert of_round.index("leaves") > max(at for at, what in enumerate(of_round) if what == "is done")
    assert [{0, 1, 2, 3}] * 3 == numbers
    assert () == (await memory.store.range(prefix="_quorate/barrier/")).items


async def test_an_extra_party_waits_for_the_next_round(memory: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=2, on=memory)
    proceed = asyncio.Event()
    begun: list[str] = []

    async def party(name: str) -> None:
        async with barrier:
            begun.append(name)
            await proceed.wait()

    tasks = [asyncio.create_task(party(name)) for name in "abcd"]
    await spin()
    assert ["a", "b"] == sorted(begun)
    proceed.set()
    await asyncio.gather(*tasks)

    assert ["a", "b", "c", "d"] == sorted(begun)


async def test_a_party_that_gives_up_breaks_only_the_current_round(memory: InMemoryBackend, clock: ManualClock) -> None:
    patient = asyncio.create_task(enter(Barrier("epoch", parties=3, on=memory)))
    await spin()
    hasty = asyncio.create_task(enter(Barrier("epoch", parties=3, on=memory, timeout=5)))
    await spin()
    clock.advance(5)

    with pytest.raises(Busy, match="barrier epoch: timed out after 5 s; 2 of 3 parties have arrived"):
        await hasty
    with pytest.raises(BarrierBroken, match=r"barrier epoch: .+ \(pid \d+\) has died or given up"):
        await patient
    await asyncio.gather(*(enter(Barrier("epoch", parties=3, on=memory)) for _ in range(3)))


async def test_a_failing_block_breaks_the_barrier_for_the_other_parties_on_exit(memory: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=2, on=memory)

    async def fail() -> None:
        async with barrier:
            raise ValueError("no data")

    results = await asyncio.gather(enter(barrier), fail(), return_exceptions=True)

    assert [BarrierBroken, ValueError] == [type(result) for result in results]
    await asyncio.gather(enter(barrier), enter(barrier))


@pytest.mark.parametrize("turns", range(12))
async def test_a_cancelled_party_leaves_nothing_behind(memory: InMemoryBackend, turns: int) -> None:
    task = asyncio.create_task(enter(Barrier("epoch", parties=2, on=memory)))
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await spin()

    assert () == (await memory.store.range(prefix="_quorate/")).items


async def test_a_disconnected_process_stops_waiting(memory: InMemoryBackend) -> None:
    waiting = asyncio.create_task(enter(Barrier("epoch", parties=2, on=memory)))
    await spin()
    memory.expire_leases()

    with pytest.raises(BarrierBroken):
        await waiting


async def test_a_round_costs_two_log_entries_for_each_party_and_one_more() -> None:
    backend = CountingBackend()
    await backend.entries()
    barrier = Barrier("epoch", parties=8, on=backend)
    for _ in range(2):
        await asyncio.gather(*(enter(barrier) for _ in range(8)))

        assert 17 == await backend.entries()


@pytest.mark.parametrize("dead", [{0}, {5}, {0, 1, 2}, {SMALL_PARTIES_MAX}], ids=str)
async def test_the_death_of_any_waiters_breaks_a_large_round_for_the_others(memory: InMemoryBackend, dead: set[int]) -> None:
    backends = [KeyBackend(memory.store) for _ in range(SMALL_PARTIES_MAX + 1)]
    tasks = []
    for backend in backends:
        tasks.append(asyncio.create_task(Barrier("epoch", parties=100, on=backend).__aenter__()))
        await spin()
    for number in dead:
        await backends[number].sessions.close()

    assert {BarrierBroken} == {type(each) for each in await asyncio.gather(*tasks, return_exceptions=True)}
    await spin()
    assert () == (await memory.store.range(prefix="_quorate/")).items


async def test_a_large_round_leaves_nothing_behind(memory: InMemoryBackend) -> None:
    await asyncio.gather(*(enter(Barrier("epoch", parties=20, on=memory)) for _ in range(40)))
    await spin()

    assert () == (await memory.store.range(prefix="_quorate/")).items


async def enter(barrier: Barrier) -> None:
    async with barrier:
        await asyncio.sleep(0)


@pytest.mark.parametrize("deleted", [b"", b"older"], ids=["the round", "its own key"])
async def test_a_complete_large_round_succeeds_for_every_party_if_an_older_client_deletes(deleted: bytes) -> None:
    """That client leaves the links of the waiters. Its own key is deleted when its process exits."""
    memory, start = InMemoryBackend(), prefix_of("barrier", "x")
    barrier, key = Barrier("x", parties=20, on=memory), start + b"older"
    lease = await memory.store.lease(ttl=60)

    async def party() -> None:
        async with barrier:
            pass

    parties = asyncio.gather(*(party() for _ in range(19)))
    for count in (19, 39):
        while not any(item.key == start and item.version == count for item in (await memory.store.range(prefix=start)).items):  # noqa: ASYNC110
            await asyncio.sleep(0)
        await memory.store.transaction([], [commands.put(start, b""), commands.put(key, "older", lease=lease.id)])
    await memory.store.transaction([], [commands.delete_range(prefix=start + deleted)])

    await parties
    assert () == (await memory.store.range(prefix="_quorate/")).items


async def test_the_waiters_of_a_large_round_do_not_rebuild_it_from_the_history(memory: InMemoryBackend, monkeypatch) -> None:
    add, undone_counts = Past.add, []

    def counting_add(past, events):
        undone_counts.append(add(past, events))
        return undone_counts[-1]

    monkeypatch.setattr(Past, "add", counting_add)

    await asyncio.gather(*(enter(Barrier("epoch", parties=50, on=memory)) for _ in range(50)))

    assert sum(undone_counts) <= 2 * 50


async def test_a_party_that_dies_after_removing_a_large_round_leaves_nothing_behind(memory: InMemoryBackend, monkeypatch) -> None:
    transaction, one_at_a_time = memory.store.transaction, asyncio.Lock()
    is_removed = False

    async def transaction_unless_removed(*arguments):
        nonlocal is_removed
        async with one_at_a_time:
            if is_removed:
                raise Unavailable("the process has died")
            result = await transaction(*arguments)
            is_removed = not (await memory.store.range(prefix=prefix_of("barrier", "epoch"))).items
            return result

    monkeypatch.setattr(memory.store, "transaction", transaction_unless_removed)
    await asyncio.gather(*(enter(Barrier("epoch", parties=20, on=memory)) for _ in range(20)))
    assert (await memory.store.range(prefix="_quorate/")).items
    memory.expire_leases()
    await spin()

    assert () == (await memory.store.range(prefix="_quorate/")).items
