"""Simultaneous lock requests of one process share log entries but remain independent."""

import asyncio

import pytest

from quorate import Lock, LockLost, ReadWriteLock, TooLarge, TxnResult
from quorate.cluster.kv_api.commands import Comparison, Operation, delete_range, put
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.wait_queue import in_order
from tests.deterministic.primitives.log_entries import CountingBackend


async def take(backend: CountingBackend, name: str) -> int:
    async with Lock(name, on=backend) as grant:
        return grant.token


async def test_simultaneous_locks_share_one_entry_to_acquire_and_one_to_release() -> None:
    backend = CountingBackend()
    await backend.entries()
    await asyncio.gather(*(take(backend, f"lock {number}") for number in range(50)))

    assert 2 == await backend.entries()


async def test_simultaneous_requests_for_one_lock_get_distinct_tokens() -> None:
    backend = CountingBackend()
    tokens = await asyncio.gather(*(take(backend, "one") for _ in range(5)))

    assert sorted(set(tokens)) == tokens


async def settle() -> None:
    """Runs everything that does not wait for a timer."""
    for _ in range(50):
        await asyncio.sleep(0)


async def test_a_release_and_a_simultaneous_grant_share_one_entry() -> None:
    backend = CountingBackend()
    first = await Lock("one", on=backend).acquire()
    await backend.entries()
    second, _ = await asyncio.wait_for(asyncio.gather(Lock("one", on=backend).acquire(), first.release()), 5)

    assert 1 == await backend.entries()
    assert first.token < second.token


async def test_releasing_a_force_released_lock_admits_no_waiter() -> None:
    backend = CountingBackend()
    first, second, third, fourth = (asyncio.create_task(Lock("one", on=backend).acquire()) for _ in range(4))
    await settle()
    await first.result().release()
    await settle()
    await backend.store.delete(in_order(await backend.store.range(prefix=prefix_of("lock", "one")))[0].key)
    await second.result().release()
    await settle()

    assert (True, False) == (third.done(), fourth.done())
    assert 2 == len(await backend.contenders("lock", "one"))
    fourth.cancel()


async def queue_up(backend: CountingBackend, count: int) -> list[asyncio.Task]:
    """Queues the given number of contenders. The first holds the lock, after having waited for it."""
    gone, *tasks = (asyncio.create_task(Lock("one", on=backend).acquire()) for _ in range(count + 1))
    await settle()
    await gone.result().release()
    await settle()
    return tasks


async def test_a_waiter_that_gives_up_does_not_admit_the_next_waiter() -> None:
    backend = CountingBackend()
    holder, leaving, last = await queue_up(backend, 3)
    leaving.cancel()
    await settle()
    assert not last.done()
    await holder.result().release()
    await settle()

    assert last.done()


async def test_a_lock_is_not_passed_between_tasks_after_an_operator_clears_the_queue() -> None:
    backend = CountingBackend()
    holder, successor = await queue_up(backend, 2)
    await backend.store.transaction([], [delete_range(prefix=prefix_of("lock", "one"))])
    await holder.result().release()

    with pytest.raises(LockLost):
        await successor


async def test_a_key_that_a_client_of_the_older_release_has_emptied_is_not_waited_for() -> None:
    backend = CountingBackend()
    _, successor = await queue_up(backend, 2)
    key = in_order(await backend.store.range(prefix=prefix_of("lock", "one")))[0].key
    await backend.store.transaction([], [put(key, b"", keep_lease=True)])
    await settle()

    assert successor.done()


async def test_a_new_writer_waits_for_the_remaining_reader_when_its_neighbours_release() -> None:
    backend = CountingBackend()
    lock = ReadWriteLock("one", on=backend)
    first, between, last = [await lock.read().acquire() for _ in range(3)]
    writer = asyncio.create_task(lock.write().acquire())
    await asyncio.gather(first.release(), last.release())
    await settle()

    assert not writer.done()
    await between.release()
    await writer


async def test_a_waiter_that_gives_up_before_its_entry_is_written_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    backend = CountingBackend()
    await backend.entries()
    is_reached = asyncio.Event()
    write = backend.store.transaction

    async def late(comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None) -> TxnResult:
        if len(then) == 2:  # the transaction that joins the queue
            await is_reached.wait()
        return await write(comparisons, then, otherwise)

    monkeypatch.setattr(backend.store, "transaction", late)
    waiting = asyncio.create_task(take(backend, "one"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    is_reached.set()

    assert 0 < await asyncio.wait_for(take(backend, "one"), 5)
    assert [] == await backend.contenders("lock", "one")


async def test_a_lock_with_too_many_waiters_does_not_block_other_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    backend = CountingBackend()
    write = backend.store.transaction

    async def limited(comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None) -> TxnResult:
        if any(b"/crowded" in operation[1] for operation in then if isinstance(operation[1], bytes)):
            raise TooLarge("the responses exceed the limit")
        return await write(comparisons, then, otherwise)

    monkeypatch.setattr(backend.store, "transaction", limited)
    crowded, *free = await asyncio.gather(*(take(backend, name) for name in ("crowded", "a", "b")), return_exceptions=True)

    assert isinstance(crowded, TooLarge)
    assert all(isinstance(token, int) for token in free)
