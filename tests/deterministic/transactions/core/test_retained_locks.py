"""A lock that is released inside a transaction is held until the outcome, without making the transaction wait for itself."""

import asyncio
from contextlib import suppress
from contextvars import Context
from functools import partial

import pytest

from quorate import Busy, InMemoryBackend, Lock, LockLost, ReadWriteLock, Semaphore
from quorate.transactions import Coordinator, Outcome, RolledBack, detached
from tests.support.transactions.simulated_shop import shop, simulated

__all__ = ["shop"]


async def is_held(shop, name="a"):
    with detached():
        try:
            async with Lock(name, on=shop.client, timeout=0):
                return False
        except Busy:
            return True


async def write_under(shop, lock, key="key"):
    async with lock:
        await asyncio.sleep(0.1)
        await shop.keys.put(key, "written")


@simulated
async def test_a_lock_from_before_the_transaction_is_held_until_its_outcome(shop):
    grant = await Lock("a", on=shop.client).acquire()
    async with shop.coordinator, shop.begin():
        await grant.release()
        await grant.release()
        assert await is_held(shop)

    assert not await is_held(shop)


@pytest.mark.parametrize("permits", [1, 3])
@simulated
async def test_the_tasks_of_one_transaction_take_turns(shop, permits):
    holders, most = set(), 0

    async def work(index):
        nonlocal most
        async with Semaphore("a", permits=permits, on=shop.client):
            holders.add(index)
            most = max(most, len(holders))
            await asyncio.sleep(0.1)
            holders.remove(index)

    async with shop.coordinator, shop.begin():
        await asyncio.gather(*map(work, range(10)))

    assert (permits, 0) == (most, (await shop.client.range(prefix="_quorate/semaphore")).total)


@simulated
async def test_a_transaction_can_alternate_between_the_sides_of_a_read_write_lock(shop):
    lock = ReadWriteLock("a", on=shop.client, timeout=0)
    async with shop.coordinator, shop.begin():
        for side in lock.read, lock.write, lock.read:
            await write_under(shop, side())
        assert await is_held(shop)

    assert not await is_held(shop)


@simulated
async def test_a_transaction_that_loses_a_lock_before_its_commit_rolls_back(shop):
    backend = InMemoryBackend()
    with pytest.raises(RolledBack, match="lost before the commit"):
        async with shop.coordinator, shop.begin():
            await write_under(shop, Lock("a", on=backend))
            backend.expire_leases()

    assert None is await shop.client.get("key")


@pytest.mark.parametrize("is_joined", [False, True])
@simulated
async def test_a_compensation_takes_over_the_lock_of_its_transaction(shop, is_joined):
    @shop.coordinator.action
    async def debit(): ...

    @debit.cancel
    @Lock("a", on=shop.client, timeout=0)
    async def refund():
        shop.calls.append("refund")

    locked = Lock("a", on=shop.client)(debit)
    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin() as tx:
                await (shop.call(tx, locked) if is_joined else locked())
                raise LookupError

    assert (Outcome.ROLLED_BACK, ["refund"], False) == (tx.outcome, shop.calls, await is_held(shop))


@simulated
async def test_a_second_request_takes_over_the_lock_of_the_first(shop):
    shop.body = lambda: asyncio.sleep(0)
    async with shop.coordinator, shop.begin() as tx:
        for _ in range(2):
            await shop.call(tx, Lock("a", on=shop.client, timeout=0)(shop.attempt))
        await asyncio.sleep(1)
        assert await is_held(shop)

    assert not await is_held(shop)


@pytest.mark.parametrize("adds_work", [False, True])
@simulated
async def test_a_step_keeps_its_lock_only_for_work_that_it_has_added_to_the_transaction(shop, adds_work):
    @Lock("a", on=shop.client)
    async def body():
        await (shop.keys.put("key", "written") if adds_work else shop.client.put("key", "written"))

    shop.body = body
    async with shop.coordinator, shop.begin():
        await shop.attempt()
        assert adds_work == await is_held(shop)


@simulated
async def test_a_step_does_not_release_a_lock_that_its_transaction_still_needs(shop):
    shop.body = Lock("a", on=shop.client)(partial(asyncio.sleep, 0))
    async with shop.coordinator, shop.begin():
        await write_under(shop, Lock("a", on=shop.client))
        await shop.attempt()
        assert await is_held(shop)


@simulated
async def test_one_of_two_deadlocked_transactions_gives_up_and_the_other_commits(shop):
    async def transfer(*names):
        async with shop.begin(timeout=10):
            for name in names:
                await write_under(shop, Lock(name, on=shop.client), name)

    async with shop.coordinator:
        [error] = filter(None, await asyncio.gather(transfer("a", "b"), transfer("b", "a"), return_exceptions=True))

    assert isinstance(error, Busy) and "Lock.all" in str(error)


@simulated
async def test_a_long_wait_is_not_taken_for_a_deadlock_if_nobody_waits_for_the_transaction(shop):
    grant = await Lock("b", on=shop.client).acquire()
    asyncio.get_running_loop().call_later(8, lambda: shop.calls.append(asyncio.create_task(grant.release())))
    async with shop.coordinator, shop.begin(timeout=10) as tx:
        for name in "a", "b":
            await write_under(shop, Lock(name, on=shop.client), name)

    assert Outcome.COMMITTED is tx.outcome


@pytest.fixture
def slow_commit(shop):
    """Declares the step `shop.reserve`, whose confirm handler needs a second."""

    @shop.coordinator.action
    async def reserve(): ...

    @reserve.confirm
    async def confirm():
        await asyncio.sleep(1)
        shop.calls.append("confirmed")

    reserve.cancel(confirm)
    shop.reserve = reserve


@simulated
async def test_a_lock_around_a_transaction_is_held_until_its_services_have_applied_the_commit(shop, slow_commit):
    async with shop.coordinator:
        async with Lock("a", on=shop.client), shop.begin() as tx:
            await shop.call(tx, shop.reserve)
        async with Lock("a", on=shop.client):
            assert ["confirmed"] == shop.calls


@simulated
async def test_a_background_task_of_a_joined_request_waits_for_the_lock_until_the_commit_is_applied(shop, slow_commit):
    async def serve(header, vote):
        async with shop.coordinator.join(header) as joined:
            await Lock("a", on=shop.client)(shop.reserve)()
            vote.set_result(await joined.vote())
            async with Lock("a", on=shop.client):
                return list(shop.calls)

    async with shop.coordinator:
        async with shop.begin() as tx:
            vote = asyncio.get_running_loop().create_future()
            serving = asyncio.create_task(serve(await tx.invite(), vote), context=Context())
            tx.record_vote(await vote, service="warehouse")

        assert ["confirmed"] == await serving


@simulated
async def test_a_transaction_does_not_commit_after_the_lock_around_it_is_lost(shop):
    backend = InMemoryBackend()
    with pytest.raises(LockLost):
        async with shop.coordinator, Lock("a", on=backend), shop.begin():
            await shop.keys.put("key", "written")
            backend.expire_leases()

    assert None is await shop.client.get("key")


@simulated
async def test_an_abandoned_grant_does_not_affect_later_transactions(shop):
    backend = InMemoryBackend()
    await Lock("a", on=backend).acquire()
    backend.expire_leases()
    async with shop.coordinator, shop.begin() as tx:
        await shop.keys.put("key", "written")

    assert Outcome.COMMITTED is tx.outcome


@pytest.mark.parametrize("is_cancelled", [False, True])
@simulated
async def test_a_joined_service_that_closes_finishes_its_branch_before_it_releases_the_lock(shop, slow_commit, is_cancelled):
    """A cancelled shutdown does not wait. Neither kind of shutdown waits for the deadline of a transaction that is decided earlier."""
    vote = asyncio.Future()

    async def serve(header):
        async with shop.coordinator, shop.coordinator.join(header) as joined:
            await Lock("a", on=shop.client)(shop.reserve)()
            vote.set_result(await joined.vote())

    async with Coordinator(shop.client) as caller:
        async with caller.begin(timeout=200) as tx:
            serving = asyncio.create_task(serve(await tx.invite()), context=Context())
            tx.record_vote(await vote, service="shop")
            await asyncio.sleep(2)
            if is_cancelled:
                serving.cancel()
            await asyncio.sleep(2)
            assert (is_cancelled, not is_cancelled) == (serving.done(), await is_held(shop))
        await asyncio.wait([serving], timeout=10)

        assert (True, False, [] if is_cancelled else ["confirmed"]) == (serving.done(), await is_held(shop), shop.calls)


@simulated
async def test_a_task_that_a_rollback_waits_for_does_not_wait_for_the_lock_of_its_own_transaction(shop):
    async def child():
        async with shop.begin():
            await asyncio.sleep(0.5)
            for _ in range(2):
                async with Lock("a", on=shop.client, timeout=0):
                    shop.calls.append("locked")

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin():
                task = asyncio.create_task(child())
                await asyncio.sleep(0.1)
                raise LookupError
        await asyncio.gather(task, return_exceptions=True)

    assert (["locked"] * 2, False) == (shop.calls, await is_held(shop))
