"""A lock in Redis keeps its guarantees when the server restarts or runs out of memory, or refuses the server."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from redis import Redis as BlockingRedis
from redis.exceptions import OutOfMemoryError

from quorate import Busy, Refused, Unavailable
from quorate.primitives.backends.redis.scripts import keys_of
from tests.contracts.backends import LONG_S, lock, name
from tests.support.databases import Server
from tests.support.lock_servers import own_redis, redis_server
from tests.support.primitives.backends import RedisWorld, entered
from tests.support.redis_topologies import command
from tests.support.waiting import PATIENCE_S, doubling, until

__all__ = ["entered", "name", "own_redis", "redis_server"]

RULES_OF_0_6 = (
    "~quorate:* &quorate:* +evalsha +script|load +time +incr +zadd +zrem +zrank +zscore +zcard +zrange +zrangebyscore +hset +hget +hdel "
    "+hgetall +pexpireat +publish +subscribe +ping"
)


@pytest.fixture
def world(own_redis: Server, entered: AsyncExitStack) -> RedisWorld:
    """A private server that forbids CONFIG to the backends, as managed services do."""
    command(own_redis, "ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-config")
    return RedisWorld(entered, own_redis)


def restart(server: Server) -> None:
    server.kill()
    server.start()


def fill(server: Server, policy: str) -> None:
    """Writes far more cache entries than fit into the server's memory, and then makes room again."""
    with BlockingRedis(port=server.port) as redis:
        redis.config_set("maxmemory-policy", policy)
        redis.config_set("maxmemory", redis.info("memory")["used_memory"] + 1_000_000)
        with pytest.raises(OutOfMemoryError):  # The server first evicts every key that it may evict.
            for number in range(1_000):
                redis.set(f"cache/{number}", bytes(10_000), ex=10_000 if number % 2 else None)
        redis.delete(*redis.keys("cache/*"))


async def test_tokens_grow_although_the_counter_is_lost(redis_server: Server, entered: AsyncExitStack, name: str) -> None:
    backend = await RedisWorld(entered, redis_server).backend()
    await (first := await backend.acquire(lock(name))).release()
    command(redis_server, "DEL", *keys_of("lock", name))
    second = await backend.acquire(lock(name))

    assert first.token < second.token == int(command(redis_server, "GET", keys_of("lock", name)[3]))
    await second.release()


@pytest.mark.full
@pytest.mark.parametrize(("has_snapshot", "knows_server"), [(True, False), (False, True)])
async def test_a_restart_grants_no_lock_that_a_disconnected_holder_believes_in(
    world: RedisWorld, name: str, has_snapshot: bool, knows_server: bool
) -> None:
    backend, other = await world.backend(), await world.backend()
    await (await (other if knows_server else backend).acquire(lock(name))).release()
    if has_snapshot:
        command(world.server, "SAVE")
    hold = await backend.acquire(lock(name, ttl=4))
    with world.cut_off(backend):
        await asyncio.to_thread(restart, world.server)
        following = await asyncio.wait_for(other.acquire(lock(name, ttl=4)), PATIENCE_S)

        assert (False, True) == (hold.is_valid, following.token > hold.token)
    await following.release()


@pytest.mark.full
async def test_a_holder_gives_up_before_a_new_process_acquires_its_lock_on_an_empty_server(
    world: RedisWorld, name: str, monkeypatch
) -> None:
    for wait_s in doubling(0.5, "the holder reconnects during the wait"):
        monkeypatch.setattr("quorate.primitives.backends.redis.admission.START_WAIT_MS", round(wait_s * 1000))
        hold = await (await world.backend()).acquire(lock(f"{name}/{wait_s}"))
        await until(lambda: bool(command(world.server, "PUBSUB", "CHANNELS")), "the holder watches the server")
        await asyncio.to_thread(restart, world.server)
        following = await (await world.backend()).acquire(lock(f"{name}/{wait_s}"))
        assert following.token > hold.token
        if not hold.is_valid:
            break


@pytest.mark.full
@pytest.mark.parametrize("timeout", [0, 1])
async def test_an_attempt_right_after_a_restart_names_the_cause(world: RedisWorld, name: str, timeout: float, monkeypatch) -> None:
    monkeypatch.setattr("quorate.primitives.backends.redis.admission.RESTART_WAIT_MS_MAX", round(LONG_S * 1000))
    backend = await world.backend()
    await (await backend.acquire(lock(name))).release()
    await asyncio.to_thread(restart, world.server)
    with pytest.raises(Unavailable, match=r"has just started.*appendonly yes"):
        await backend.acquire(lock(name, timeout=timeout))

    command(world.server, "CONFIG", "SET", "appendonly", "yes")
    await (await asyncio.wait_for((await world.backend()).acquire(lock(name)), PATIENCE_S)).release()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "noeviction"])
async def test_a_lock_survives_a_full_memory(world: RedisWorld, name: str, policy: str) -> None:
    backend = await world.backend(username="app", password="secret")
    hold = await backend.acquire(lock(name))
    fill(world.server, policy)

    with pytest.raises(Busy):
        await (await world.backend(username="app", password="secret")).acquire(lock(name, timeout=0))
    await hold.release()
    assert not hold.lost.is_set()


@pytest.mark.full
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "allkeys-random"])
async def test_a_server_that_may_evict_any_key_takes_no_new_contender(world: RedisWorld, name: str, policy: str) -> None:
    command(world.server, "CONFIG", "SET", "maxmemory-policy", policy)
    hold = await (await world.backend()).acquire(lock(name))  # Without a limit, the policy has no effect.
    command(world.server, "CONFIG", "SET", "maxmemory", "100mb")
    backend = await world.backend(username="app", password="secret")
    with pytest.raises(Refused, match=f"maxmemory-policy {policy}.*set maxmemory-policy to volatile-lru"):
        await backend.acquire(lock(name))
    await hold.release()

    command(world.server, "CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    await (await backend.acquire(lock(name, timeout=0))).release()


@pytest.mark.parametrize("rules", ["~* &* +@all", RULES_OF_0_6], ids=["all", "old"])
async def test_the_expiry_time_that_an_earlier_release_sets_does_not_end_a_lock(
    redis_server: Server, entered: AsyncExitStack, name: str, rules: str, caplog
) -> None:
    command(redis_server, "ACL", "SETUSER", name, "on", ">secret", *rules.split())
    hold = await (await RedisWorld(entered, redis_server).backend(username=name, password="secret")).acquire(lock(name))
    keys = keys_of("lock", name)[:3]
    assert [-1] * 3 == [command(redis_server, "TTL", key) for key in keys]
    for key in keys:
        command(redis_server, "EXPIRE", key, round(LONG_S / 3))
    await hold.proclaim("this is a renewal")

    left_s = min(command(redis_server, "TTL", key) for key in keys)
    assert left_s > LONG_S / 3 if rules == RULES_OF_0_6 else left_s == -1
    assert (rules == RULES_OF_0_6) == ("+info +incrby +persist" in caplog.text)
    await hold.release()
