"""A call that lacks its `await` fails its transaction or its handler."""

import asyncio
from contextlib import suppress

import pytest

from quorate import BadRequest, Counter, DistributedRateLimiter, Latch, Lock, Queue, claim_token, txn
from quorate.transactions import Closed, Outcome, RolledBack, RollingBack
from tests.support.transactions.simulated_shop import shop, simulated

__all__ = ["shop"]

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

CALLS = {
    "attempt": lambda shop, tx: shop.attempt(),
    "Keys.put": lambda shop, tx: shop.keys.put("a", "1"),
    "Keys.get": lambda shop, tx: shop.keys.get("a"),
    "Keys.range": lambda shop, tx: shop.keys.range(prefix="a"),
    "Keys.delete": lambda shop, tx: shop.keys.delete("a"),
    "Keys.delete_range": lambda shop, tx: shop.keys.delete_range(prefix="a"),
    "Keys.compare_and_swap": lambda shop, tx: shop.keys.compare_and_swap("a", expected=None, value="1"),
    "Transaction.send": lambda shop, tx: tx.send("orders", 1),
    "Coordinator.send": lambda shop, tx: shop.coordinator.send("orders", 1),
    "BaseLock.acquire": lambda shop, tx: Lock("a", on=shop.client).acquire(),
}


@pytest.mark.parametrize("is_joined", [False, True])
@simulated
async def test_a_transaction_with_a_call_that_never_ran_does_not_commit(shop, is_joined):
    async def work():
        await shop.keys.put("shipped", "yes")
        shop.calls.append(CALLS[name](shop, tx))

    async with shop.coordinator:
        for name in CALLS:
            with pytest.raises((RolledBack, Closed), match="voted no" if is_joined else f"{name} was called but never ran"):
                async with shop.begin() as tx:
                    await (shop.call(tx, work) if is_joined else work())

    assert None is await shop.client.get("shipped")


@pytest.mark.parametrize("is_kept", [False, True])
@simulated
async def test_a_step_without_a_compensation_is_refused_after_such_a_call(shop, is_kept):
    with pytest.raises(RolledBack):
        async with shop.coordinator, shop.begin():
            kept = [shop.attempt()] * is_kept
            with pytest.raises(BadRequest, match="add the missing `await`"):
                await shop.email()

    assert ([], is_kept) == (shop.calls, bool(kept))


@simulated
async def test_a_call_may_be_awaited_later_or_in_a_task_or_be_left_behind_by_a_failed_attempt(shop):
    async def leave_a_call():
        shop.keys.put("never", "")

    async with shop.coordinator, shop.begin():
        first, second = shop.keys.put("first", ""), shop.keys.put("second", "")
        await second
        await first
        await shop.refused_after(leave_a_call)
        shop.calls.append(asyncio.create_task(shop.keys.put("third", "")))

    assert [b"first", b"second", b"third"] == [each.key for each in (await shop.client.range("a", "z")).items]


@simulated
async def test_a_compensation_with_a_call_that_never_ran_is_not_done(shop):
    @shop.coordinator.action
    async def charge(): ...

    @charge.cancel
    async def refund():
        shop.coordinator.send("refunds", 1)

    with suppress(LookupError, RollingBack):
        async with shop.coordinator, shop.begin() as tx:
            await charge()
            raise LookupError

    assert (Outcome.ROLLING_BACK, True) == (tx.outcome, "add the missing `await`" in tx.differences[0])


@simulated
async def test_a_write_of_a_step_that_never_ran_fails_the_transaction(shop):
    writes = [
        lambda: shop.client.put("a", "1"),
        lambda: shop.client.delete("a"),
        lambda: shop.client.compare_and_swap("a", expected=None, value="1"),
        lambda: shop.client.txn().then(txn.put("a", "1")).commit(),
        lambda: Queue("jobs", on=shop.client).put("job"),
        lambda: Counter("sales", on=shop.client).add(),
        lambda: Latch("done", count=1, on=shop.client).count_down(),
        lambda: DistributedRateLimiter("api", rate="1/s", on=shop.client).require(),
        lambda: claim_token(None, token=1),
    ]

    async def body():
        writes.pop()()

    shop.body = body
    async with shop.coordinator:
        while writes:
            with pytest.raises(RolledBack, match="was called but never ran"):
                async with shop.begin():
                    await shop.attempt()
