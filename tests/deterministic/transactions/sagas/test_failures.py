"""Only the application's own refusal rolls a durable saga back. An open circuit breaker or an overloaded node is an ordinary failure."""

import asyncio

import pytest

from quorate.errors import Forbidden, Overloaded
from quorate.primitives.errors import LOCAL_REJECTIONS, Busy
from quorate.transactions import Closed, DuplicateTransaction, Refused, RolledBack, RollingBack
from quorate.transactions.refusals import database_failure, is_refusal
from tests.deterministic.transactions.sagas.service import fail, in_turn, reached, shop, with_runner

__all__ = ["shop"]

FAILURES = *LOCAL_REJECTIONS, Busy, Overloaded, Forbidden, RolledBack, RollingBack, DuplicateTransaction, Closed, database_failure
OPERATIONS = {
    "step": lambda shop: lambda _: shop.book(),
    "step after the commit": lambda shop: in_turn(lambda saga: saga.commit(), lambda _: shop.ship()),
    "record": lambda shop: lambda saga: saga.record("price", lambda: shop.step(None)),
}


class SeatTaken(Refused):
    pass


@pytest.mark.parametrize("operation", OPERATIONS)
@with_runner
async def test_an_operation_is_retried_after_a_refusal_by_quorate_itself(shop, operation):
    errors = []
    shop.step = lambda _: fail(errors.pop()) if errors else asyncio.sleep(0, "done")
    for kind in FAILURES:
        errors.append(kind("not now"))
        run = await shop.start(OPERATIONS[operation](shop), kind.__name__)

        assert "done" == await run.result(timeout=10)


def test_a_database_action_says_no_only_with_the_refusal_of_the_application():
    assert [Refused, SeatTaken] == [kind for kind in (*FAILURES, Refused, SeatTaken) if is_refusal(kind("no"))]


@with_runner
async def test_a_refusal_by_quorate_in_the_function_makes_the_run_stuck(shop):
    run = await shop.start(in_turn(lambda _: shop.book(), lambda _: fail(Overloaded("not now"))))

    assert "its function raised Overloaded: not now" == (await reached(run, "stuck")).reason


@with_runner
async def test_a_subclass_that_the_application_defines_is_a_refusal(shop):
    shop.step = lambda _: fail(SeatTaken("12A"))

    with pytest.raises(RolledBack, match="12A"):
        await (await shop.start(lambda _: shop.book())).result()
    assert ["book"] == shop.calls


@pytest.mark.parametrize(
    ("error", "text"),
    [(TimeoutError(), "TimeoutError"), (ExceptionGroup("tasks", [ExceptionGroup("more", [OSError("down")])]), "OSError: down")],
)
@with_runner
async def test_the_status_names_the_cause_of_a_failed_step(shop, error, text):
    shop.step = lambda _: fail(error)

    assert text == (await reached(await shop.start(lambda _: shop.book()), "waiting")).steps[0].error


@pytest.mark.parametrize("kind", [*LOCAL_REJECTIONS, Busy, Overloaded, Forbidden, Refused, SeatTaken])
@with_runner
async def test_a_plain_saga_skips_a_compensation_only_after_the_refusal_of_the_application(shop, kind):
    shop.step = lambda _: fail(kind("no"))

    async with shop.coordinator.begin() as tx:
        with pytest.raises(kind):
            await shop.book()
    assert ("committed", ["book"]) == (tx.outcome.value, shop.calls)
    with pytest.raises(kind):
        async with shop.coordinator.begin():
            await shop.book()

    assert (kind not in (Refused, SeatTaken)) == bool(shop.calls[2:])
