"""A block whose lock is lost is cancelled as by `asyncio.timeout`, regardless of the enclosing and enclosed blocks."""

import asyncio
from contextlib import nullcontext, suppress
from unittest.mock import DEFAULT, patch

import pytest

from quorate import Busy, Grant, InMemoryBackend, Lock, LockLost, ManualClock, Semaphore, Unavailable
from tests.support.waiting import until


@pytest.fixture
async def memory() -> InMemoryBackend:
    return InMemoryBackend()


def lose_soon(memory: InMemoryBackend) -> None:
    asyncio.get_running_loop().call_soon(memory.expire_leases)


async def turns() -> None:
    """Runs enough event loop iterations for everything that does not wait for a timer."""
    for _ in range(20):
        await asyncio.sleep(0)


async def forever() -> None:
    await asyncio.Event().wait()


async def test_a_lost_lock_raises_from_the_block_and_the_task_continues(memory: InMemoryBackend) -> None:
    with pytest.raises(LockLost, match="token 1 is no longer valid"):
        async with Lock("x", on=memory):
            lose_soon(memory)
            await forever()

    task = asyncio.current_task()
    assert task is not None
    assert 0 == task.cancelling()
    await asyncio.sleep(0)


async def test_a_block_that_swallows_the_cancellation_does_not_hide_the_loss(memory: InMemoryBackend) -> None:
    with pytest.raises(LockLost):
        async with Lock("x", on=memory):
            lose_soon(memory)
            with suppress(asyncio.CancelledError):
                await forever()


async def test_a_cancellation_from_outside_wins(memory: InMemoryBackend) -> None:
    inside = asyncio.Event()

    async def work() -> None:
        async with Lock("x", on=memory):
            inside.set()
            await forever()

    task = asyncio.create_task(work())
    await inside.wait()
    memory.expire_leases()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_timeouts_around_and_inside_the_block_still_raise_timeout_error(memory: InMemoryBackend) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.001), Lock("x", on=memory):
            await forever()
    with pytest.raises(TimeoutError):
        async with Lock("x", on=memory), asyncio.timeout(0.001):
            await forever()
    with pytest.raises(LockLost):
        async with asyncio.timeout(60), Lock("x", on=memory), asyncio.timeout(60):
            lose_soon(memory)
            await forever()


async def test_tasks_of_a_group_in_the_block_are_cancelled(memory: InMemoryBackend) -> None:
    ended: list[str] = []

    async def work() -> None:
        try:
            await forever()
        finally:
            ended.append("work")

    with pytest.raises(LockLost):
        async with Lock("x", on=memory), asyncio.TaskGroup() as group:
            group.create_task(work())
            await asyncio.sleep(0)
            lose_soon(memory)

    assert ["work"] == ended


async def test_losing_the_outer_lock_also_ends_the_inner_block(memory: InMemoryBackend) -> None:
    other = InMemoryBackend()
    with pytest.raises(LockLost, match="lock outer"):
        async with Lock("outer", on=memory), Lock("inner", on=other):
            lose_soon(memory)
            await forever()

    async with Lock("inner", on=other, timeout=0):
        pass


async def test_an_exception_from_the_block_propagates(memory: InMemoryBackend) -> None:
    with pytest.raises(ZeroDivisionError):
        async with Lock("x", on=memory):
            lose_soon(memory)
            try:
                await forever()
            finally:
                _ = 1 / 0


async def test_a_cancellation_during_the_release_releases_once(memory: InMemoryBackend) -> None:
    async def work() -> None:
        async with Lock("x", on=memory):
            task = asyncio.current_task()
            assert task is not None
            task.cancel()  # arrives at the next await: in the release

    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(work())
    async with Lock("x", on=memory, timeout=5):
        pass


async def test_in_event_mode_the_block_continues_but_its_token_becomes_invalid(memory: InMemoryBackend) -> None:
    async with Lock("x", on=memory, on_loss="event") as grant:
        memory.expire_leases()
        await grant.lost.wait()
        with pytest.raises(LockLost):
            _ = grant.token


async def test_a_grant_that_is_released_twice_does_not_free_the_next_one(memory: InMemoryBackend) -> None:
    first = await Lock("x", on=memory).acquire()
    await first.release()
    second = await Lock("x", on=memory).acquire()
    await first.release()

    with pytest.raises(Busy):
        await Lock("x", on=memory, timeout=0).acquire()
    assert second.token > first.hold.token


async def test_the_owner_reenters_with_the_same_token(memory: InMemoryBackend) -> None:
    tokens: list[int] = []

    async def again(owner: Grant) -> None:
        async with Lock("x", on=memory, owner=owner) as grant:
            tokens.append(grant.token)

    async with Lock("x", on=memory) as grant:
        await again(grant)
        tokens.append(grant.token)
        with pytest.raises(Busy):
            await Lock("x", on=memory, timeout=0).acquire()

    assert tokens[0] == tokens[1]


async def test_a_released_grant_cannot_reenter(memory: InMemoryBackend) -> None:
    async with Lock("x", on=memory) as grant:
        pass

    with pytest.raises(LockLost, match="has already been released"):
        await Lock("x", on=memory, owner=grant).acquire()


async def test_the_lock_delay_applies_after_a_dead_holder_but_not_after_a_release() -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    lock = Lock("x", on=memory, delay=5)
    await (await lock.acquire()).release()
    await lock.acquire()
    memory.expire_leases()
    following = asyncio.create_task(lock.acquire())
    for seconds, is_in in ((0, False), (4.9, False), (0.1, True)):
        clock.advance(seconds)
        await turns()
        assert is_in == following.done()


async def test_locks_that_are_named_in_opposite_orders_do_not_wait_for_each_other(memory: InMemoryBackend) -> None:
    async def take(*names: str) -> list[str]:
        async with Lock.all(*names, on=memory, timeout=5) as grants:
            return [grant.name for grant in grants]

    assert [["a", "b"], ["b", "a"]] == await asyncio.gather(take("a", "b"), take("b", "a"))


async def test_a_failed_acquisition_of_several_locks_keeps_none(memory: InMemoryBackend) -> None:
    await Lock("b", on=memory).acquire()
    with pytest.raises(Busy):
        async with Lock.all("a", "b", on=memory, timeout=0):
            pass

    assert [] == await memory.contenders("lock", "a")


async def test_a_timeout_error_names_the_holder(memory: InMemoryBackend) -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    async with Lock("x", on=memory):
        waiting = asyncio.create_task(Lock("x", on=memory, timeout=2).acquire())
        await turns()
        clock.advance(1.9)
        await turns()
        assert not waiting.done()
        clock.advance(0.2)
        with pytest.raises(TimeoutError, match=r"lock x has been held by .* for 0 s"):
            await waiting


def expire_unnoticed(memory: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after blocking code: the clock has passed the ttl, and no timer has run."""
    now_ms = memory.store.timing.now_ms
    monkeypatch.setattr(memory.store.timing, "now_ms", lambda: now_ms() + 11_000)


async def test_an_error_of_an_expired_block_propagates_and_the_grant_shows_the_loss(memory: InMemoryBackend, monkeypatch) -> None:
    with pytest.raises(KeyError):
        async with Lock("x", on=memory) as grant:
            expire_unnoticed(memory, monkeypatch)
            raise KeyError

    assert grant.lost.is_set()


async def test_in_event_mode_an_expired_block_only_sets_the_event(memory: InMemoryBackend, monkeypatch) -> None:
    async with Lock("x", on=memory, on_loss="event") as grant:
        expire_unnoticed(memory, monkeypatch)

    assert grant.lost.is_set()


@pytest.mark.parametrize("is_in_time", [True, False])
async def test_only_the_time_until_an_early_release_counts(memory: InMemoryBackend, monkeypatch, is_in_time: bool) -> None:
    with nullcontext() if is_in_time else pytest.raises(LockLost):
        async with Lock("x", on=memory) as grant:
            if is_in_time:
                await grant.release()
            expire_unnoticed(memory, monkeypatch)
            await grant.release()
    await turns()

    assert is_in_time != grant.lost.is_set()


async def test_a_block_whose_key_was_deleted_unnoticed_does_not_end_as_a_success(memory: InMemoryBackend) -> None:
    with pytest.raises(LockLost, match="operator"):
        async with Lock("x", on=memory):
            await memory.store.delete((await memory.store.range()).items[0].key)


async def test_a_lost_lock_in_a_generator_does_not_cancel_the_consumer_between_items(memory: InMemoryBackend) -> None:
    async def rows():
        async with Lock("x", on=memory):
            yield 1

    reading = rows()
    await anext(reading)
    memory.expire_leases()
    await turns()

    with pytest.raises(LockLost):
        await anext(reading)


async def test_generators_that_share_a_semaphore_release_their_own_permits(memory: InMemoryBackend) -> None:
    semaphore = Semaphore("x", permits=2, on=memory)

    async def rows():
        async with semaphore as grant:
            yield grant

    first, second = rows(), rows()
    grants = [await anext(first), await anext(second)]
    await asyncio.create_task(first.aclose())

    assert [True, False] == [grant.is_released for grant in grants]
    await second.aclose()


async def test_a_timeout_below_the_lock_delay_does_not_keep_the_lock_unavailable(memory: InMemoryBackend) -> None:
    lock = Lock("x", on=memory, delay=5, timeout=1)
    await lock.acquire()
    memory.expire_leases()
    async with lock:
        with pytest.raises(Busy):
            await lock.acquire()


async def test_a_holder_notices_a_force_release_after_its_watch_has_failed(memory: InMemoryBackend) -> None:
    with patch.object(memory.store, "watch", wraps=memory.store.watch, side_effect=[Unavailable("outage"), DEFAULT]) as watch:
        grant = await Lock("x", on=memory).acquire()
        await until(lambda: watch.called, "the watch has failed")
        [item] = (await memory.store.range(prefix="_quorate/lock/")).items
        await memory.store.delete(item.key)
        await asyncio.wait_for(grant.lost.wait(), 60)


async def test_a_holder_is_notified_after_the_background_tasks_were_cancelled(memory: InMemoryBackend) -> None:
    with pytest.raises(LockLost), patch.object(memory.store, "watch", wraps=memory.store.watch) as watch:
        async with asyncio.timeout(60), Lock("x", on=memory):
            await until(lambda: watch.called, "the lease and the key are watched")
            await memory.store.background.close()
            memory.expire_leases()
            await forever()


async def test_a_late_release_does_not_cancel_the_lock_delay_of_the_next_holder(memory: InMemoryBackend) -> None:
    lock = Lock("x", on=memory, delay=0.01)
    memory.settled_ms = 60_000
    first = await lock.acquire()
    await memory.store.delete((await memory.store.range(prefix="_quorate/lock/")).items[0].key)
    await lock.acquire()
    before = await memory.store.range(prefix="_quorate/lock/")
    await first.release()
    assert before.items == (await memory.store.range(prefix="_quorate/lock/")).items
