"""Locks in Redis use few connections of their own, work with restricted users, and explain refusals."""

import asyncio
import gc
import logging
from contextlib import AsyncExitStack, suppress

import pytest
from redis import exceptions
from redis.asyncio import BlockingConnectionPool, Connection, ConnectionPool, Redis

from quorate import Busy, Forbidden, Lock, LockLost, RedisBackend, Refused, Unavailable
from quorate.primitives.backends.interface import Backend, LockRequest
from quorate.primitives.backends.redis.pipeline import BATCH_COUNT_MAX
from tests.contracts.backends import LONG_S, SHORT_S, lock, name, start_waiter
from tests.contracts.scaling import ScalingContract
from tests.support.databases import Server
from tests.support.lock_servers import own_redis, redis_server
from tests.support.ports import reserved_port
from tests.support.primitives.backends import RedisWorld, entered
from tests.support.redis_topologies import command
from tests.support.waiting import PATIENCE_S, doubling, until, wait_until

__all__ = ["entered", "name", "own_redis", "redis_server"]

DOCUMENTED_RULES = (
    "~quorate:* &quorate:* +evalsha +script|load +time +incr +zadd +zrem +zrank +zscore +zcard +zrange +zrangebyscore +hset +hget +hdel "
    "+hgetall +incrby +persist +info +publish +subscribe +ping"
)


@pytest.fixture
def world(entered: AsyncExitStack, redis_server: Server) -> RedisWorld:
    return RedisWorld(entered, redis_server)


@pytest.fixture
def never_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    for bound in ("MIN", "MAX"):
        monkeypatch.setattr(f"quorate.primitives.backends.redis.pipeline.IDLE_MS_{bound}", round(LONG_S * 1000))


async def backend_of_user(world: RedisWorld, user: str, rules: str) -> Backend:
    command(world.server, "ACL", "SETUSER", user, "on", ">secret", "resetchannels", *rules.split())
    return await world.backend(username=user, password="secret")


async def take_turns(backend: Backend, name: str, count: int) -> list[int]:
    """With this ttl, a waiter that is not notified outlasts the patience of the test."""

    async def turn() -> int:
        async with Lock(name, on=backend, ttl=LONG_S) as grant:
            return grant.token

    return await asyncio.wait_for(asyncio.gather(*(turn() for _ in range(count))), PATIENCE_S)


@pytest.mark.full
class TestScaling(ScalingContract):
    @pytest.fixture
    def world(self, own_redis: Server, entered: AsyncExitStack) -> RedisWorld:
        return RedisWorld(entered, own_redis)


@pytest.mark.full
@pytest.mark.usefixtures("never_idle")
async def test_many_waiters_acquire_in_order_over_two_connections(world: RedisWorld, name: str) -> None:
    backend = await world.backend()

    tokens = await take_turns(backend, name, 300)

    assert sorted(set(tokens)) == tokens
    assert 2 == len(world.relays[backend][0].connections)


@pytest.mark.parametrize("kind", [ConnectionPool, BlockingConnectionPool])
async def test_locks_work_while_the_application_uses_up_its_pool(redis_server: Server, name: str, kind: type[ConnectionPool]) -> None:
    pool = kind(port=redis_server.port, max_connections=1)
    await pool.get_connection()
    async with RedisBackend(Redis(connection_pool=pool)) as backend:
        await take_turns(backend, name, 5)
    await pool.aclose()


async def test_a_renewal_overtakes_a_burst_of_newcomers(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    burst = [asyncio.create_task(backend.acquire(lock(name, timeout=0))) for _ in range(6 * BATCH_COUNT_MAX)]
    await asyncio.sleep(0)
    await hold.proclaim("this is a renewal")

    assert sum(each.done() for each in burst) <= 2 * BATCH_COUNT_MAX
    assert {Busy} == {type(error) for error in await asyncio.gather(*burst, return_exceptions=True)}


async def test_a_dead_connection_is_replaced(world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for index, answer_s in enumerate(doubling(0.1, "the new connection answers in time")):
        monkeypatch.setattr("quorate.primitives.backends.redis.pipeline.SOCKET_TIMEOUT_S", answer_s)
        backend = await world.backend(socket_timeout=None)
        with suppress(Unavailable):
            await take_turns(backend, f"{name}/{index}", 1)
            with world.relays[backend][0].stalled():
                await take_turns(backend, f"{name}/{index}", 1)
            break


async def test_neither_a_try_nor_a_release_waits_for_a_silent_server(world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    backend = await world.backend(socket_timeout=LONG_S)
    hold = await backend.acquire(lock(name))
    with world.cut_off(backend), monkeypatch.context() as patch:
        patch.setattr("quorate.primitives.backends.inactivity.INACTIVITY_S", 0.02)
        await asyncio.wait_for(hold.release(), PATIENCE_S)
        with pytest.raises(Unavailable, match=r"did not respond|is not responding"):
            await asyncio.wait_for(backend.acquire(lock(name, timeout=0)), PATIENCE_S)
    await take_turns(backend, name, 1)


async def test_an_idle_backend_closes_its_connections(world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.backends.redis.pipeline.IDLE_MS_MAX", 10)
    monkeypatch.setattr("quorate.primitives.backends.redis.notifications.IDLE_MS", 10)
    backend = await world.backend()
    for _ in range(2):
        await take_turns(backend, name, 3)
        await until(lambda: all(connection.done() for connection in world.relays[backend][0].connections))


@pytest.mark.full
@pytest.mark.usefixtures("never_idle")
async def test_backends_of_one_client_share_a_connection_until_the_last_is_closed(world: RedisWorld, name: str) -> None:
    backend = await world.backend()
    await take_turns(backend, name, 1)
    for _ in range(3):
        await take_turns(RedisBackend(backend.redis), name, 1)
        async with RedisBackend(backend.redis) as other:
            await take_turns(other, name, 1)
    [connection] = world.relays[backend][0].connections

    gc.collect()
    await backend.close()
    await until(connection.done)


async def test_the_connection_of_a_client_that_was_used_once_closes_early(
    world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.primitives.backends.redis.pipeline.IDLE_MS_MAX", round(LONG_S * 1000))
    backend = await world.backend()
    await take_turns(backend, name, 1)
    await until(lambda: all(connection.done() for connection in world.relays[backend][0].connections))


@pytest.mark.usefixtures("never_idle")
def test_an_idle_connection_has_no_task_and_closes_with_its_event_loop(redis_server: Server, name: str) -> None:
    async def use() -> None:
        await take_turns(RedisBackend(Redis(port=redis_server.port, client_name="never-closed")), name, 1)
        await until(lambda: {asyncio.current_task()} == asyncio.all_tasks())

    with asyncio.Runner() as runner:
        runner.run(use())
        assert "never-closed" in command(redis_server, "CLIENT", "LIST")
    wait_until(lambda: "never-closed" not in command(redis_server, "CLIENT", "LIST"), "the connection is closed")


def test_a_declared_backend_serves_one_event_loop_after_another(redis_server: Server, name: str) -> None:
    backend = RedisBackend(Redis(port=redis_server.port))

    tokens = [token for _ in range(2) for token in asyncio.run(take_turns(backend, name, 3))]

    assert sorted(set(tokens)) == tokens


def test_a_holder_that_ends_with_its_event_loop_releases_and_leaves_no_task(redis_server: Server, name: str) -> None:
    backend = RedisBackend(Redis(port=redis_server.port))

    async def end_while_it_is_held() -> asyncio.AbstractEventLoop:
        async def hold() -> None:
            async with Lock(name, on=backend, ttl=LONG_S):
                is_held.set()
                await asyncio.Event().wait()

        is_held = asyncio.Event()
        holding.append(asyncio.create_task(hold()))
        await is_held.wait()
        return asyncio.get_running_loop()

    holding: list[asyncio.Task[None]] = []

    assert set() == asyncio.all_tasks(asyncio.run(end_while_it_is_held()))
    assert [] == asyncio.run(backend.contenders("lock", name))


async def test_the_first_waiter_notices_a_dead_holder_with_a_shorter_ttl(world: RedisWorld, name: str) -> None:
    backend, dying = await world.backend(), await world.backend()
    wanted = LockRequest("semaphore", name, LONG_S, None, permits=2)
    for ttl in doubling(SHORT_S, "the permit is acquired"):
        with suppress(LockLost):
            await dying.acquire(LockRequest("semaphore", name, ttl, None, permits=2))
            break
    hold = await backend.acquire(wanted)
    waiting = [await start_waiter(backend, wanted) for _ in range(2)]
    with world.cut_off(dying):
        await hold.release()
        await asyncio.wait_for(asyncio.gather(*waiting), PATIENCE_S)


@pytest.mark.parametrize("rules", ["~quorate:* +@all", "~quorate:* +@all -blpop", "~quorate:* &* +@all -@pubsub"])
async def test_a_user_without_channels_acquires_locks_and_gets_one_warning(world: RedisWorld, name: str, rules: str, caplog) -> None:
    backend = await backend_of_user(world, name, rules)
    with caplog.at_level(logging.WARNING, "quorate"):
        await take_turns(backend, name, 5)

    [warning] = caplog.messages
    assert "&quorate:* +publish +subscribe" in warning


async def test_a_user_without_channels_does_not_have_to_poll(world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.backends.redis.entry.POLL_MS", LONG_S * 1000)
    await take_turns(await backend_of_user(world, name, "~quorate:* +@all"), name, 50)


async def test_the_documented_permissions_are_enough(world: RedisWorld, name: str, caplog) -> None:
    backend = await backend_of_user(world, name, DOCUMENTED_RULES)
    await take_turns(backend, name, 3)

    assert ([], []) == (await backend.contenders("lock", name), caplog.messages)


async def test_of_the_requests_of_jobs_and_operators_only_a_listing_needs_another_permission(world: RedisWorld, name: str) -> None:
    backend = await backend_of_user(world, name, DOCUMENTED_RULES)
    records, hold = backend._job_records(), await backend.acquire(lock(name))
    assert await records.write(name, "started", hold)
    with pytest.raises(Forbidden, match="scan"):
        await records.read(None)
    command(world.server, "ACL", "SETUSER", name, "+scan")

    assert ("lock", name) in await backend._all_contenders(100_000)
    await backend._force_release("lock", name, hold.token)
    await hold.release()
    assert await records.delete(name)


@pytest.mark.parametrize(
    ("rules", "missing"),
    [("~* +@all -@scripting", "evalsha"), ("~other:* +@all", "keys"), ("~* +@all -hset", "can't run this command|hset")],
)
async def test_a_missing_permission_is_reported(world: RedisWorld, name: str, rules: str, missing: str) -> None:
    backend = await backend_of_user(world, name, rules)
    with pytest.raises(Forbidden, match=f"denied a permission.*({missing})"):
        await backend.acquire(lock(name))


async def test_a_wrong_password_is_reported(world: RedisWorld, name: str) -> None:
    backend = await world.backend(username=name, password="wrong")
    with pytest.raises(Forbidden, match="user name or password"):
        await backend.acquire(lock(name))


@pytest.mark.full
async def test_a_full_server_and_a_replica_say_why_they_refuse(own_redis: Server, entered: AsyncExitStack, name: str) -> None:
    backend = await RedisWorld(entered, own_redis).backend()
    hold = await backend.acquire(lock(name))
    command(own_redis, "CONFIG", "SET", "maxmemory", 1)
    with pytest.raises(Refused, match="out of memory"):
        await backend.acquire(lock(name))
    await hold.proclaim("a holder can still renew")

    command(own_redis, "CONFIG", "SET", "maxmemory", 0)
    command(own_redis, "REPLICAOF", "127.0.0.1", reserved_port())
    with pytest.raises(Refused, match="read-only replica"):
        await backend.acquire(lock(name))


@pytest.mark.usefixtures("never_idle")
@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_late_first_attempt_of_a_retried_request_does_not_take_the_lock(
    world: RedisWorld, name: str, monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    backend, delayed, pack = await world.backend(), [], Connection.pack_commands
    other = await backend.acquire(lock(name if is_busy else f"{name}/other"))

    def delay_once(connection: Connection, commands: list[tuple[object, ...]]) -> object:
        if delayed:
            return pack(connection, commands)
        delayed.extend(commands)
        raise exceptions.ConnectionError

    monkeypatch.setattr(Connection, "pack_commands", delay_once)
    with suppress(Busy):
        await (await backend.acquire(lock(name, timeout=0))).release()
    await other.release()
    command(world.server, *delayed[0])

    assert [] == await backend.contenders("lock", name)
