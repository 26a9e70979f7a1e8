"""All begin together and end together, again and again; nobody waits for a party that has gone."""

import asyncio

import pytest

from quorate import Barrier, BarrierBroken, Busy, InMemoryBackend, ManualClock
from quorate.cluster.kv_api import commands
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.coordination.barrier import SMALL_PARTIES_MAX
from tests.deterministic.primitives.log_entries import CountingPlace
from tests.support.clocks import spin


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def here(clock: ManualClock) -> InMemoryBackend:
    return InMemoryBackend(clock=clock)


async def test_all_begin_together_and_end_together_each_round(here: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=4, on=here)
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
    assert () == (await here.store.range(prefix="_quorate/barrier/")).items


async def test_a_party_too_many_waits_for_the_next_round(here: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=2, on=here)
    go_on = asyncio.Event()
    begun: list[str] = []

    async def party(name: str) -> None:
        async with barrier:
            begun.append(name)
            await go_on.wait()

    tasks = [asyncio.create_task(party(name)) for name in "abcd"]
    await spin()
    assert ["a", "b"] == sorted(begun)
    go_on.set()
    await asyncio.gather(*tasks)

    assert ["a", "b", "c", "d"] == sorted(begun)


async def test_who_gives_up_breaks_it_for_those_who_wait_and_the_next_round_works(here: InMemoryBackend, clock: ManualClock) -> None:
    patient = asyncio.create_task(enter(Barrier("epoch", parties=3, on=here)))
    await spin()
    hasty = asyncio.create_task(enter(Barrier("epoch", parties=3, on=here, timeout=5)))
    await spin()
    clock.advance(5)

    with pytest.raises(Busy, match="barrier epoch: timed out after 5 s; 2 of 3 parties have arrived"):
        await hasty
    with pytest.raises(BarrierBroken, match=r"barrier epoch: .+ \(pid \d+\) has died or given up"):
        await patient
    await asyncio.gather(*(enter(Barrier("epoch", parties=3, on=here)) for _ in range(3)))


async def test_a_block_that_fails_breaks_the_end_of_the_others(here: InMemoryBackend) -> None:
    barrier = Barrier("epoch", parties=2, on=here)

    async def fail() -> None:
        async with barrier:
            raise ValueError("no data")

    results = await asyncio.gather(enter(barrier), fail(), return_exceptions=True)

    assert [BarrierBroken, ValueError] == [type(result) for result in results]
    await asyncio.gather(enter(barrier), enter(barrier))


@pytest.mark.parametrize("turns", range(12))
async def test_a_cancelled_party_leaves_nothing_behind(here: InMemoryBackend, turns: int) -> None:
    task = asyncio.create_task(enter(Barrier("epoch", parties=2, on=here)))
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await spin()

    assert () == (await here.store.range(prefix="_quorate/")).items


async def test_a_process_that_is_cut_off_does_not_wait_on(here: InMemoryBackend) -> None:
    waiting = asyncio.create_task(enter(Barrier("epoch", parties=2, on=here)))
    await spin()
    here.expire_leases()

    with pytest.raises(BarrierBroken):
        await waiting


async def test_a_round_is_two_log_entries_for_each_party_and_one_more() -> None:
    place = CountingPlace()
    await place.entries()
    barrier = Barrier("epoch", parties=8, on=place)
    for _ in range(2):
        await asyncio.gather(*(enter(barrier) for _ in range(8)))

        assert 17 == await place.entries()


@pytest.mark.parametrize("dead", [{0}, {5}, {0, 1, 2}, {SMALL_PARTIES_MAX}], ids=str)
async def test_the_death_of_any_waiters_breaks_a_large_round_for_the_others(here: InMemoryBackend, dead: set[int]) -> None:
    places = [KeyBackend(here.store) for _ in range(SMALL_PARTIES_MAX + 1)]
    tasks = []
    for place in places:
        tasks.append(asyncio.create_task(Barrier("epoch", parties=100, on=place).__aenter__()))
        await spin()
    for number in dead:
        await places[number].sessions.close()

    assert {BarrierBroken} == {type(each) for each in await asyncio.gather(*tasks, return_exceptions=True)}
    await spin()
    assert () == (await here.store.range(prefix="_quorate/")).items


async def test_a_large_round_leaves_nothing_behind(here: InMemoryBackend) -> None:
    await asyncio.gather(*(enter(Barrier("epoch", parties=20, on=here)) for _ in range(40)))
    await spin()

    assert () == (await here.store.range(prefix="_quorate/")).items


async def enter(barrier: Barrier) -> None:
    async with barrier:
        await asyncio.sleep(0)


@pytest.mark.parametrize("deleted", [b"", b"older"], ids=["the round", "its own key"])
async def test_a_complete_large_round_succeeds_for_every_party_if_an_older_client_deletes(deleted: bytes) -> None:
    """That client leaves the links of the waiters. Its own key is deleted when its process exits."""
    here, start = InMemoryBackend(), prefix_of("barrier", "x")
    barrier, key = Barrier("x", parties=20, on=here), start + b"older"
    lease = await here.store.lease(ttl=60)

    async def party() -> None:
        async with barrier:
            pass

    parties = asyncio.gather(*(party() for _ in range(19)))
    for count in (19, 39):
        while not any(item.key == start and item.version == count for item in (await here.store.range(prefix=start)).items):  # noqa: ASYNC110
            await asyncio.sleep(0)
        await here.store.transaction([], [commands.put(start, b""), commands.put(key, "older", lease=lease.id)])
    await here.store.transaction([], [commands.delete_range(prefix=start + deleted)])

    await parties
