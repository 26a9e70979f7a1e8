"""Locks on a Redis Cluster meet the contract, and survive slot migrations and failovers, as do locks behind a Sentinel."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import count

import pytest
from redis.asyncio import Redis, RedisCluster, Sentinel
from redis.crc import key_slot

from quorate import Busy, Forbidden, Lock, RedisBackend, Refused, Unavailable
from quorate.primitives.backends.redis.scripts import keys_of
from tests.contracts.backends import LONG_S, BackendContract, lock, name, start_waiter
from tests.support.databases import Server
from tests.support.ports import reserved_port
from tests.support.primitives.backends import RedisClusterWorld, entered
from tests.support.redis_topologies import SERVICE, SLOT_COUNT, command, node_id, redis_cluster, redis_sentinel, wait_for_replication
from tests.support.waiting import PATIENCE_S, until

__all__ = ["entered", "name"]


@pytest.fixture(scope="module")
def servers() -> Iterator[list[Server]]:
    with redis_cluster() as servers:
        yield servers


@pytest.fixture
def world(entered: AsyncExitStack, servers: list[Server]) -> RedisClusterWorld:
    return RedisClusterWorld(entered, servers)


def slot_of(name: str) -> int:
    return key_slot(keys_of("lock", name, is_tagged=True)[0].encode())


def name_on(primary_index: int, name: str) -> str:
    first = SLOT_COUNT * primary_index // 3
    return next(f"{name}/{number}" for number in count() if first <= slot_of(f"{name}/{number}") < first + SLOT_COUNT // 3)


async def hand_over(world: RedisClusterWorld, name: str, **options: object) -> None:
    backend, other = await world.backend(**options), await world.backend(**options)
    hold = await backend.acquire(lock(name))
    waiting = await start_waiter(other, lock(name))
    await hold.release()
    await (await asyncio.wait_for(waiting, PATIENCE_S)).release()


class TestRedisCluster(BackendContract):
    pass


@pytest.mark.parametrize("primary_index", range(3))
async def test_a_release_on_any_primary_wakes_the_waiter(world: RedisClusterWorld, name: str, primary_index: int) -> None:
    await hand_over(world, name_on(primary_index, name))


async def test_names_with_braces_are_locks_of_their_own(world: RedisClusterWorld) -> None:
    backend = await world.backend()
    names = ["{", "}", "{}", "}{", "{a}", "{a}b", "a}", "a", "{{a}}"]
    holds = [await backend.acquire(lock(each, timeout=0)) for each in names]
    for each, hold in zip(names, holds):
        with pytest.raises(Busy):
            await backend.acquire(lock(each, timeout=0))
        await hold.release()


async def test_many_waiters_need_one_connection_for_each_primary_and_one_more(world: RedisClusterWorld, name: str, monkeypatch) -> None:
    # The relays count every connection ever made, and on a busy machine one can be idle for long enough to be closed.
    monkeypatch.setattr("quorate.primitives.backends.redis.pipeline.IDLE_MS_MIN", 10_000)
    backend = await world.backend(max_connections=1)

    async def turn(number: int) -> None:
        await (await backend.acquire(lock(f"{name}/{number % 30}"))).release()

    await asyncio.gather(*(turn(number) for number in range(600)))

    assert sum(len(each.connections) for each in world.relays[backend]) <= 4


async def test_a_user_without_channels_is_served_by_polling(world: RedisClusterWorld, servers: list[Server], name: str) -> None:
    for server in servers:
        command(server, "ACL", "SETUSER", "plain", "on", ">secret", "~quorate:*", "resetchannels", "+@all")
    await hand_over(world, name, username="plain", password="secret")
    with pytest.raises(Forbidden, match="password"):
        await (await world.backend(username="plain", password="wrong")).acquire(lock(name))


async def test_a_single_server_client_gets_advice_to_use_the_cluster_client(servers: list[Server], name: str) -> None:
    async with RedisBackend(Redis(port=servers[0].port)) as backend:
        with pytest.raises(Refused, match="RedisCluster"):
            await backend.acquire(lock(name))


async def test_a_cluster_that_cannot_be_reached_is_reported(name: str) -> None:
    async with RedisBackend(RedisCluster("127.0.0.1", reserved_port())) as backend:
        with pytest.raises(Unavailable, match="Redis Cluster at"):
            await backend.acquire(lock(name))


@pytest.mark.parametrize("moved_count", [0, 2, 4])
async def test_a_lock_is_handed_over_while_its_slot_migrates(entered: AsyncExitStack, name: str, moved_count: int) -> None:
    servers = entered.enter_context(redis_cluster())
    backend, name = await RedisClusterWorld(entered, servers).backend(), name_on(0, name)
    (source, target, _), slot = servers, slot_of(name)
    holds = [await backend.acquire(lock(name))]
    waiting = await start_waiter(backend, lock(name))

    def move(key_count: int) -> None:
        if keys := command(source, "CLUSTER", "GETKEYSINSLOT", slot, key_count):
            command(source, "MIGRATE", "127.0.0.1", target.port, "", 0, 10_000, "KEYS", *keys)

    async def take_turns() -> None:
        await holds[-1].release()
        holds.append(await waiting)
        await holds[-1].release()
        holds.append(await backend.acquire(lock(name)))

    command(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", node_id(source))
    command(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", node_id(target))
    move(moved_count)
    turns = asyncio.create_task(take_turns())
    if moved_count != 2:  # All keys are on one node.
        await until(waiting.done)
    await until(lambda: any("TRYAGAIN" in command(server, "INFO", "errorstats") for server in servers), "a request has to be repeated")
    move(4)
    for server in (target, source, servers[2]):
        command(server, "CLUSTER", "SETSLOT", slot, "NODE", node_id(target))
    await asyncio.wait_for(turns, PATIENCE_S)

    assert holds[0].token < holds[1].token < holds[2].token
    assert [holds[2].token] == [contender.token for contender in await backend.contenders("lock", name)]


async def test_holder_and_waiter_follow_a_failover(entered: AsyncExitStack, name: str) -> None:
    primary, *_, replica = entered.enter_context(redis_cluster(has_replica=True))
    backend, name = await entered.enter_async_context(RedisBackend(RedisCluster("127.0.0.1", primary.port))), name_on(0, name)
    hold = await backend.acquire(lock(name))
    waiting = await start_waiter(backend, lock(name))
    wait_for_replication(replica, primary)
    primary.kill()
    trying = asyncio.create_task(backend.contenders("lock", name))
    await asyncio.sleep(0)
    command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")

    held, next_token = [contender.token for contender in await trying]
    assert hold.token == held
    await hold.release()
    assert next_token == (await asyncio.wait_for(waiting, PATIENCE_S)).token


async def test_holder_and_waiter_follow_a_failover_by_a_sentinel(entered: AsyncExitStack, name: str) -> None:
    sentinel, primary, replica = entered.enter_context(redis_sentinel())
    backend = await entered.enter_async_context(RedisBackend(Sentinel([("127.0.0.1", sentinel.port)]).master_for(SERVICE)))
    grant = await Lock(name, on=backend, ttl=LONG_S).acquire()
    waiting = await start_waiter(backend, lock(name))
    wait_for_replication(replica, primary)
    command(sentinel, "SENTINEL", "FAILOVER", SERVICE)
    await until(lambda: str(replica.port) in command(sentinel, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE))
    primary.kill()
    token = grant.token
    await grant.release()

    assert token < (await asyncio.wait_for(waiting, PATIENCE_S)).token
    assert SERVICE in repr(backend)
