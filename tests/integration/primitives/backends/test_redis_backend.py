"""Failures that are specific to the Redis backend, beyond the contract of all lock backends."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from redis import Redis as BlockingRedis
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from quorate import BadRequest, Busy, Lock, LockLost, ReadWriteLock, RedisBackend
from quorate.primitives.backends.interface import LockRequest
from quorate.primitives.backends.redis.entry import RedisEntry
from quorate.primitives.backends.redis.scripts import DELETE_RECORD, LEAVE, READ_RECORD, WRITE_RECORD, keys_of
from tests.contracts.backends import LONG_S, SHORT_S, lock, name, start_waiter
from tests.support.databases import Server
from tests.support.lock_servers import own_redis, redis_server
from tests.support.primitives.backends import RedisWorld, entered
from tests.support.relay import Lost
from tests.support.waiting import PATIENCE_S, doubling, until

__all__ = ["entered", "name", "own_redis", "redis_server"]


@pytest.fixture
def world(entered: AsyncExitStack, redis_server: Server) -> RedisWorld:
    return RedisWorld(entered, redis_server)


@pytest.mark.parametrize("lost", Lost)
async def test_a_retried_join_creates_only_one_entry(world: RedisWorld, name: str, lost: Lost) -> None:
    backend = await world.backend()
    await (await backend.acquire(lock(name))).release()
    [through] = world.relays[backend]
    through.lose(lost, name)
    hold = await backend.acquire(lock(name))

    assert through.has_lost
    assert [hold.token] == [contender.token for contender in await backend.contenders("lock", name)]
    through.lose(lost, name)
    await hold.release()
    assert not hold.lost.is_set()
    await (await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)).release()


@pytest.mark.parametrize("is_restart", [False, True])
async def test_a_block_whose_entry_was_flushed_does_not_end_as_a_success(own_redis: Server, name: str, is_restart: bool) -> None:
    async with Redis(port=own_redis.port) as operator:
        with pytest.raises(LockLost, match="removed"):
            async with Lock(name, on=RedisBackend(operator), ttl=LONG_S):
                if is_restart:
                    await operator.script_flush()
                    await operator.client_kill_filter(_type="normal", skipme=True)
                    await operator.ping()
                await operator.flushall()


async def test_a_request_to_join_that_arrives_after_the_one_to_leave_is_refused(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    entry = RedisEntry(backend, lock(name))
    await backend.run(LEAVE, keys_of("lock", name), entry.id, 1, entry.ttl_ms, "unsure")

    assert "gone" == (await entry.join_or_renew("join", "")).state
    assert [] == list(await backend.contenders("lock", name))


async def test_a_program_that_gives_up_and_exits_does_not_block_others(
    world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.primitives.backends.redis.entry.LEAVE_S", PATIENCE_S)

    async def give_up() -> None:
        async with Redis(port=world.server.port) as redis:
            with pytest.raises(Busy):
                await Lock(name, on=RedisBackend(redis), ttl=LONG_S, timeout=0.01).acquire()

    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    await asyncio.to_thread(asyncio.run, give_up())

    assert [hold.token] == [contender.token for contender in await backend.contenders("lock", name)]


async def test_a_waiter_recovers_from_a_lost_notification(own_redis: Server, entered: AsyncExitStack, name: str) -> None:
    world = RedisWorld(entered, own_redis)  # a private server, because all its subscribers are disconnected
    backend, other = await world.backend(), await world.backend()
    hold = await backend.acquire(lock(name, ttl=1000))
    waiting = await start_waiter(other, lock(name, ttl=1000))
    async with Redis(port=world.server.port) as operator:

        async def is_cut() -> bool:
            return bool(await operator.client_kill_filter(_type="pubsub"))

        await until(is_cut)
        await hold.release()
    await (await asyncio.wait_for(waiting, PATIENCE_S)).release()


async def test_a_lock_is_invalid_after_a_system_suspend_before_any_timer_runs(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    awake_ms = backend.timing.now_ms
    backend.timing.now_ms = lambda: awake_ms() + round(LONG_S * 1000)

    assert (False, False) == (hold.is_valid, hold.lost.is_set())


async def test_a_holder_learns_that_its_entry_was_removed(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    for ttl in doubling(SHORT_S, "a renewal finds the entry removed before the lease expires"):
        with suppress(LockLost):
            hold = await backend.acquire(lock(name, ttl=ttl))
            async with Redis(port=world.server.port) as operator:
                await operator.delete(f"quorate:queue:lock/{name}")
            await asyncio.wait_for(hold.lost.wait(), PATIENCE_S)
            if "removed" in hold.loss_reason:
                break


async def test_a_waiter_whose_entry_was_removed_does_not_acquire(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    async with Redis(port=world.server.port) as operator:
        removed = await start_waiter(backend, lock(name, ttl=SHORT_S))
        entries = await operator.zrange(f"quorate:queue:lock/{name}", 1, 1)  # None if its lease has expired already.
        last = await start_waiter(backend, lock(name))
        for entry in entries:
            await operator.zrem(f"quorate:queue:lock/{name}", entry)
    await hold.release()

    with pytest.raises(LockLost):
        await asyncio.wait_for(removed, PATIENCE_S)
    await (await asyncio.wait_for(last, PATIENCE_S)).release()


async def test_nothing_but_the_counter_outlives_a_lock(world: RedisWorld, name: str) -> None:
    await (await (await world.backend()).acquire(lock(name))).release()
    async with Redis(port=world.server.port, decode_responses=True) as operator:
        assert [f"quorate:token:lock/{name}"] == await operator.keys(f"*{name}")


async def test_a_late_copy_of_a_request_does_not_change_a_later_job_record(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    records, hold = backend._job_records(), await backend.acquire(lock(name))
    job, keys = f"quorate:once:lock/{name}", keys_of("lock", name)
    await records.write(name, "started", hold)
    _, writer, number = await backend.run(READ_RECORD, [job])
    await records.write(name, "succeeded", hold)
    await backend.run(DELETE_RECORD, [job, keys[0]], writer, number)
    await backend.run(WRITE_RECORD, [*keys, job], writer, 1, 0, number, "started")
    assert {name: "succeeded"} == await records.read(name)

    await records.delete(name)
    await backend.run(WRITE_RECORD, [*keys, job], writer, 1, 0, number, "started")
    assert {} == await records.read(name)
    await hold.release()


@pytest.mark.parametrize("lost", Lost)
async def test_a_job_record_is_written_although_the_client_does_not_retry(world: RedisWorld, name: str, lost: Lost) -> None:
    backend = await world.backend(retry=Retry(NoBackoff(), 0))
    records, hold = backend._job_records(), await backend.acquire(lock(name))
    await records.write(name, "started", hold)
    await backend.close()  # A request on a new connection is not repeated by the pipeline.
    world.relays[backend][0].lose(lost, "succeeded")

    assert await records.write(name, "succeeded", hold)
    assert (True, {name: "succeeded"}) == (world.relays[backend][0].has_lost, await records.read(name))
    await hold.release()
    await records.delete(name)
    async with Redis(port=world.server.port) as operator:
        assert not await operator.exists(f"quorate:once:lock/{name}")


async def test_a_late_request_to_join_does_not_undo_a_force_release(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    entry = RedisEntry(backend, lock(name))
    await backend._force_release("lock", name, (await entry.join_or_renew("join", "")).number)
    entry.stop()

    assert "gone" == (await entry.join_or_renew("join", "")).state


async def test_a_client_with_decode_responses_works(redis_server: Server, name: str) -> None:
    async with Redis(port=redis_server.port, decode_responses=True) as redis:
        backend = RedisBackend(redis)
        hold = await backend.acquire(lock(name))
        waiting = await start_waiter(backend, lock(name))
        await hold.release()
        await (await asyncio.wait_for(waiting, PATIENCE_S)).release()


async def test_a_lock_states_the_caveat_of_redis(world: RedisWorld, name: str) -> None:
    assert "a failover can admit two holders" in repr(Lock(name, on=await world.backend()))


async def test_unsupported_requests_are_refused_with_a_reason(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    with pytest.raises(BadRequest, match="Quorate cluster"):
        await ReadWriteLock(name, on=backend).read().acquire()
    with pytest.raises(BadRequest, match="Quorate cluster"):
        await backend.acquire(LockRequest("lock", name, 10, None, delay=1))
    with pytest.raises(BadRequest, match=r"redis\.asyncio"):
        RedisBackend(BlockingRedis())
