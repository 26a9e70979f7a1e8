"""A call without `await` makes a run stuck before a later step has any effect."""

from inspect import iscoroutinefunction

import pytest

from quorate.transactions import Refused, RolledBack, SagaContext
from tests.deterministic.transactions.sagas.service import fail, reached, shop, with_worker

__all__ = ["shop"]
CALLS = {
    "book": lambda shop, saga: shop.book(),
    "attempt": lambda shop, saga: saga.attempt(shop.book),
    "call": lambda shop, saga: saga.call(shop.order.child()),
    "commit": lambda shop, saga: saga.commit(),
    "gather": lambda shop, saga: saga.gather([]),
    "receive": lambda shop, saga: saga.receive("paid"),
    "record": lambda shop, saga: saga.record("price", int),
    "restart": lambda shop, saga: shop.order.restart(saga),
    "sleep": lambda shop, saga: saga.sleep(1),
    "wait": lambda shop, saga: saga.wait("paid"),
}


def test_the_table_has_every_operation():
    assert {name for name, each in vars(SagaContext).items() if iscoroutinefunction(each)} <= CALLS.keys()


@with_worker
async def test_a_call_that_is_dropped_or_kept_stops_the_run(shop):
    def forgetting(name, is_kept, later):
        async def function(saga):
            (call := CALLS[name](shop, saga)).close()  # Python would warn.
            if not is_kept:
                del call
            return later and await CALLS[later](shop, saga)

        return function

    for name in CALLS:
        for is_kept, later in (False, "book"), (True, "attempt"), (True, ""):
            run = await shop.start(forgetting(name, is_kept, later), f"{name} {is_kept} {later}")
            assert f"{name} was called but never ran" in (await reached(run, "stuck")).reason
    assert [] == shop.calls


@with_worker
async def test_a_call_that_a_step_drops_fails_that_step(shop):
    async def step(_):
        shop.ship().close()

    shop.step = step
    status = await reached(await shop.start(lambda _: shop.book()), "stuck")

    assert ("pending", True) == (status.steps[0].state, "ship was called but never ran" in status.reason)


@with_worker
async def test_calls_may_be_awaited_later_in_their_order_or_be_left_by_a_rollback(shop):
    async def function(saga):
        calls = [saga.attempt(shop.book, 1), shop.book(2), saga.commit(), shop.ship(3)]
        try:
            return [await call for call in calls]
        finally:
            for call in calls:
                call.close()

    assert [1, 2, None, 3] == await (await shop.start(function)).result(timeout=10)
    shop.step = lambda _: fail(Refused("sold out"))
    with pytest.raises(RolledBack, match="sold out"):
        await (await shop.start(function, "8")).result(timeout=10)
