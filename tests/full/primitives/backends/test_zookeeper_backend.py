"""Failures that are specific to the ZooKeeper backend, beyond the contract of all lock backends."""

import asyncio
from contextlib import AsyncExitStack
from urllib.parse import quote

import pytest
from kazoo.client import KazooClient

from quorate import BadRequest, Busy, Lock, LockLost, ReadWriteLock, ZooKeeperBackend
from quorate.cluster.local.ports import free_ports
from quorate.primitives.backends.interface import LockRequest
from tests.contracts.backends import LONG_S, lock, name
from tests.support.databases import Server
from tests.support.lock_servers import zookeeper_server
from tests.support.primitives.backends import ZooKeeperWorld, entered
from tests.support.relay import Lost
from tests.support.waiting import PATIENCE_S

__all__ = ["entered", "name", "zookeeper_server"]


@pytest.fixture
def world(entered: AsyncExitStack, zookeeper_server: Server) -> ZooKeeperWorld:
    return ZooKeeperWorld(entered, zookeeper_server)


@pytest.mark.parametrize("lost", Lost)
async def test_a_retried_create_makes_only_one_znode(world: ZooKeeperWorld, name: str, lost: Lost) -> None:
    backend = await world.backend()
    await (await backend.acquire(lock(name))).release()
    [through] = world.relays[backend]
    through.lose(lost, f"{quote(name, safe='')}/")
    hold = await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)

    assert through.has_lost
    assert [hold.token] == [contender.token for contender in await backend.contenders("lock", name)]
    through.lose(lost, f"{quote(name, safe='')}/")
    await hold.release()
    assert not hold.lost.is_set()
    await (await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)).release()


@pytest.mark.parametrize("lost", Lost)
async def test_a_job_record_is_created_and_replaced_despite_a_lost_connection(world: ZooKeeperWorld, name: str, lost: Lost) -> None:
    backend = await world.backend()
    records, hold, [through] = backend._job_records(), await backend.acquire(lock(name)), world.relays[backend]
    for record in "started", "succeeded":
        through.lose(lost, record)

        assert await records.write(name, record, hold)
        assert (True, {name: record}) == (through.has_lost, await records.read(name))


async def test_a_short_block_whose_node_was_deleted_does_not_end_as_a_success(
    world: ZooKeeperWorld, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.primitives.backends.zookeeper.backend.SETTLED_MS", round(LONG_S * 1000))
    backend = await world.backend()
    session = await backend._pool.get(LONG_S)
    with pytest.raises(LockLost, match="operator"):
        async with Lock(name, on=backend, ttl=LONG_S):
            [path] = session.own_paths
            await session.request(lambda client: client.delete_async(path))


async def test_a_lock_is_invalid_after_a_system_suspend_before_any_timer_runs(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    timing = (await backend._pool.get(LONG_S)).timing
    awake_ms = timing.now_ms
    timing.now_ms = lambda: awake_ms() + round(LONG_S * 1000)

    assert (False, False) == (hold.is_valid, hold.lost.is_set())


async def test_a_holder_learns_that_its_node_was_deleted(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    operator = KazooClient(world.server.url())
    await asyncio.to_thread(operator.start)
    await asyncio.to_thread(operator.delete, f"/quorate/lock/{quote(name, safe='')}", recursive=True)
    await asyncio.to_thread(operator.stop)
    await asyncio.wait_for(hold.lost.wait(), PATIENCE_S)

    assert "operator" in hold.loss_reason


async def test_the_timeout_bounds_the_wait_for_an_unresponsive_ensemble(name: str, tmp_path) -> None:
    [port] = free_ports(1, tmp_path)
    async with ZooKeeperBackend(f"127.0.0.1:{port}") as backend:
        with pytest.raises(Busy, match="without a response"):
            await backend.acquire(lock(name, timeout=0.1))


async def test_unsupported_requests_are_refused_with_a_reason(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    with pytest.raises(BadRequest, match="Quorate cluster"):
        await ReadWriteLock(name, on=backend).read().acquire()
    with pytest.raises(BadRequest, match="Quorate cluster"):
        await backend.acquire(LockRequest("lock", name, 10, None, delay=1))
