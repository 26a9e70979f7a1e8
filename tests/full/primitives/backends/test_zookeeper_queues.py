"""Long ZooKeeper queues, in which waiters probe instead of listing: they stay exclusive and fair, and their cost does not grow."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest
from kazoo.security import make_acl

from quorate import BadRequest, Busy, LockLost
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from quorate.primitives.backends.zookeeper.queue import SHORT_COUNT, folder_of
from tests.contracts.backends import LONG_S, BackendContract, lock, name, start_waiter
from tests.contracts.scaling import WAITERS_PER_PROCESS, Crowd, ScalingContract, lock as crowded_lock, semaphore
from tests.support.databases import Server
from tests.support.lock_servers import own_zookeeper
from tests.support.primitives.backends import ZooKeeperWorld, entered
from tests.support.primitives.costs import Cost, assert_constant_cost
from tests.support.relay import Lost
from tests.support.waiting import PATIENCE_S, until

__all__ = ["entered", "name", "own_zookeeper"]

LONG_COUNT = SHORT_COUNT + 10


@pytest.fixture
def world(entered: AsyncExitStack, own_zookeeper: Server) -> ZooKeeperWorld:
    return ZooKeeperWorld(entered, own_zookeeper)


@pytest.fixture
def never_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.backends.zookeeper.queue.SHORT_COUNT", -1)


async def operate(backend: Backend, operation):
    """Makes a request as an operator would."""
    return await (await backend._pool.get(LONG_S)).request(operation)


async def pass_through(waiting: list[asyncio.Task[LockHandle]]) -> None:
    for index, each in enumerate(waiting):
        hold = await asyncio.wait_for(each, PATIENCE_S)
        assert not any(later.done() for later in waiting[index + 1 :])
        await hold.release()


class TestScaling(ScalingContract):
    @pytest.mark.parametrize("is_spread", [False, True])
    async def test_the_cost_of_acquiring_a_large_semaphore_does_not_grow_with_the_waiters(
        self, world: ZooKeeperWorld, name: str, is_spread: bool
    ) -> None:
        """A waiter watches one node for each permit, so here the permits do not grow with the crowd. Neighbours in one process share
        their watches, so the processes queue one after another, which gives both crowds the same share of such neighbours."""

        async def take_turn(backend: Backend, wanted: LockRequest) -> None:
            await (await backend.acquire(wanted)).release()

        async def measure(count: int) -> Cost:
            wanted = LockRequest("semaphore", f"{name}/{count}", LONG_S, None, permits=50)
            share = WAITERS_PER_PROCESS if is_spread else count
            holder, *backends = [await world.backend() for _ in range(1 + count // share)]
            sessions = [await backend._pool.get(LONG_S) for backend in backends]
            holds = [await holder.acquire(wanted) for _ in range(wanted.permits)]
            began, turns = await world.cost(), []
            for backend, session in zip(backends, sessions):
                turns += [asyncio.create_task(take_turn(backend, wanted)) for _ in range(share)]
                await until(lambda session=session: len(session.own_paths) == share)
            for hold in holds:
                await hold.release()
            await asyncio.gather(*turns)
            return (await world.cost() - began).per(count)

        await assert_constant_cost(measure)


@pytest.mark.usefixtures("never_short")
class TestProbing(BackendContract):
    pass


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("order", ["oldest first", "shuffled"])
@pytest.mark.parametrize(("want", "is_spread"), [(crowded_lock, False), (semaphore, True)])
async def test_the_cost_of_a_timeout_does_not_grow_with_the_waiters(
    world: ZooKeeperWorld, name: str, want, is_spread: bool, order: str
) -> None:
    async def measure(count: int) -> Cost:
        crowd = Crowd(world, want, name, count)
        await crowd.start_waiter(is_spread=is_spread)
        for waiter in crowd.waiters if order == "oldest first" else random.Random(1).sample(crowd.waiters, count):
            waiter.cancel()
            for _ in range(4):  # Its successor has time to react.
                await operate(crowd.backend, lambda client: client.exists_async("/"))
        await crowd.give_up()
        return (await world.cost() - crowd.began).per(count)

    await assert_constant_cost(measure)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize(("permits", "seed"), [(1, 1), (1, 2), (3, 3), (8, 4)])
async def test_many_waiters_with_cancellations_never_exceed_the_permits(world: ZooKeeperWorld, name: str, permits: int, seed: int) -> None:
    backends, rng = [await world.backend() for _ in range(4)], random.Random(seed)
    wanted, holds, tokens = LockRequest("semaphore", name, LONG_S, None, permits=permits), set(), []

    async def turn(backend: Backend, length: int) -> None:
        hold = await backend.acquire(wanted)
        holds.add(hold)
        tokens.append(hold.token)
        try:
            assert len(holds) <= permits
            for _ in range(length):
                await operate(backend, lambda client: client.exists_async("/"))
        finally:
            holds.remove(hold)
            await hold.release()

    turns = []
    for _ in range(400):
        turns.append(asyncio.create_task(turn(rng.choice(backends), rng.choice([0, 1, 5, 10 * permits]))))
        if rng.random() < 0.4:
            rng.choice(turns).cancel()
            await operate(backends[0], lambda client: client.exists_async("/"))
    await asyncio.wait_for(asyncio.wait(turns), PATIENCE_S)

    assert [] == [each.exception() for each in turns if not each.cancelled() and each.exception()]
    assert permits > 1 or tokens == sorted(tokens)


async def test_a_foreign_node_deep_in_a_long_queue_is_waited_for(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    before = [await start_waiter(backend, lock(name)) for _ in range(LONG_COUNT)]
    foreign = await operate(backend, lambda client: client.create_async(f"{folder_of('lock', name)}/{'f' * 32}-", sequence=True))
    behind = [await start_waiter(backend, lock(name)) for _ in range(LONG_COUNT)]
    await hold.release()
    await pass_through(before)
    with pytest.raises(Busy):
        await backend.acquire(lock(name, timeout=0))

    assert not any(each.done() for each in behind)
    await operate(backend, lambda client: client.delete_async(foreign))
    await pass_through(behind)


async def test_the_waiters_of_a_dead_process_are_skipped(world: ZooKeeperWorld, name: str) -> None:
    backend, dying = await world.backend(), await world.backend()
    hold = await backend.acquire(lock(name))
    dead = [await start_waiter(dying, lock(name)) for _ in range(LONG_COUNT)]
    waiting = [await start_waiter(backend, lock(name)) for _ in range(3)]
    await dying.close()

    assert {LockLost} == {type(error) for error in await asyncio.gather(*dead, return_exceptions=True)}
    assert 4 == len(await backend.contenders("lock", name))
    assert not any(each.done() for each in waiting)
    await hold.release()
    await pass_through(waiting)


@pytest.mark.usefixtures("never_short")
async def test_a_waiter_whose_node_was_deleted_does_not_acquire(world: ZooKeeperWorld, name: str) -> None:
    backend, folder = await world.backend(), folder_of("lock", name)
    hold = await backend.acquire(lock(name))
    removed, last = [await start_waiter(backend, lock(name)) for _ in range(2)]
    node = sorted(await operate(backend, lambda client: client.get_children_async(folder)))[1]
    await operate(backend, lambda client: client.delete_async(f"{folder}/{node}"))
    await hold.release()

    with pytest.raises(LockLost, match="removed"):
        await asyncio.wait_for(removed, PATIENCE_S)
    await pass_through([last])


@pytest.mark.usefixtures("never_short")
async def test_nothing_of_a_deleted_folder_affects_its_successor(world: ZooKeeperWorld, name: str) -> None:
    backend, folder = await world.backend(), folder_of("lock", name)
    stale = await backend.acquire(lock(name))
    for _ in range(3):  # The cache notes that the first numbers are gone.
        (await start_waiter(backend, lock(name))).cancel()
    waiting = await start_waiter(backend, lock(name))
    for node in sorted(await operate(backend, lambda client: client.get_children_async(folder)))[:-1]:
        await asyncio.gather(operate(backend, lambda client, node=node: client.delete_async(f"{folder}/{node}")), return_exceptions=True)
    await pass_through([waiting])
    await operate(backend, lambda client: client.delete_async(folder))

    hold = await backend.acquire(lock(name))
    await stale.release()  # Its node had the same sequence number.
    waiting = await start_waiter(backend, lock(name))
    assert 2 == len(await backend.contenders("lock", name))
    assert not waiting.done()
    await hold.release()
    await pass_through([waiting])


@pytest.mark.parametrize("lost", Lost)
async def test_a_connection_lost_in_a_burst_leaves_one_node_for_each_waiter(world: ZooKeeperWorld, name: str, lost: Lost) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    world.relays[backend][0].lose(lost, '"who"')
    waiting = [asyncio.create_task(backend.acquire(lock(name))) for _ in range(100)]

    async def have_joined() -> bool:
        return len(await backend.contenders("lock", name)) > 100

    await until(have_joined)
    await hold.release()
    for each in asyncio.as_completed(waiting, timeout=PATIENCE_S):
        await (await each).release()

    assert world.relays[backend][0].has_lost
    assert [] == await backend.contenders("lock", name)


async def test_a_folder_without_write_permission_still_works(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    await (await backend.acquire(lock(name))).release()
    acl = make_acl("world", "anyone", read=True, create=True, delete=True)
    await operate(backend, lambda client: client.set_acls_async(folder_of("lock", name), [acl]))
    hold = await backend.acquire(lock(name))
    waiting = [await start_waiter(backend, lock(name)) for _ in range(LONG_COUNT)]
    await hold.release()
    await pass_through(waiting)


async def test_a_long_queue_refuses_a_semaphore_with_other_permits(world: ZooKeeperWorld, name: str, never_short: None) -> None:
    backend = await world.backend()
    two, three = (LockRequest("semaphore", name, LONG_S, None, permits=permits) for permits in (2, 3))
    holds = [await backend.acquire(two) for _ in range(2)]
    waiting, differing = await start_waiter(backend, two), await start_waiter(backend, three)
    await holds[0].release()

    with pytest.raises(BadRequest, match=r"permits=2 by .*, got permits=3"):
        await asyncio.wait_for(differing, PATIENCE_S)
    await (await waiting).release()
    await holds[1].release()
