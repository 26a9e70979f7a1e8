"""Code that has re-entered a lock with `owner` either holds the lock or is notified that it does not."""

import asyncio

import pytest

from quorate import BadRequest, InMemoryBackend, Lock, ReadWriteLock
from quorate.primitives.backends.keys.backend import KeyBackend


async def test_releasing_an_inner_grant_leaves_the_lock_with_its_owner() -> None:
    memory = InMemoryBackend()
    async with Lock("x", on=memory) as owner:
        inner = await Lock("x", on=memory, owner=owner).acquire()
        await inner.release()
        await inner.release()
        assert [owner.token] == [each.token for each in await memory.contenders("lock", "x")]
    assert not inner.lost


async def test_an_inner_grant_is_lost_when_its_owner_is_released() -> None:
    lock = ReadWriteLock("x", on=InMemoryBackend(), timeout=0)
    async with lock.write() as owner:
        inner = await lock.read(owner=owner).acquire()
    async with lock.write():
        assert inner.lost


async def test_an_inner_block_that_outlives_the_outer_block_keeps_the_lock() -> None:
    memory, step = InMemoryBackend(), asyncio.Barrier(2)

    async def work() -> None:
        async with Lock("x", on=memory, owner=owner):
            await step.wait()
            await step.wait()

    async with Lock("x", on=memory) as owner:
        working = asyncio.create_task(work())
        await step.wait()
    assert await memory.contenders("lock", "x")
    await asyncio.gather(step.wait(), working)
    assert [] == await memory.contenders("lock", "x")


async def test_an_owner_reenters_through_another_backend_only_if_it_leads_to_the_same_lock() -> None:
    memory = InMemoryBackend()
    async with Lock("x", on=memory) as owner, Lock("x", on=KeyBackend(memory.store), owner=owner):
        with pytest.raises(BadRequest, match="does not hold"):
            await Lock("x", on=InMemoryBackend(), owner=owner).acquire()
