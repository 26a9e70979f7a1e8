"""The rules of scopes.md that generated programs do not reach: options, arguments, warnings, shared keys and irreversible steps."""

import asyncio
from contextlib import nullcontext, suppress
from functools import wraps

import pytest

from quorate.errors import BadRequest, Unavailable, Uncertain
from quorate.transactions import Closed, Outcome, RolledBack, TransactionMiddleware
from quorate.transactions.application.core.current import current
from tests.support.transactions.simulated_shop import shop, simulated

__all__ = ["shop"]


@pytest.mark.full
@pytest.mark.parametrize("options, outcome", [({}, Outcome.COMMITTED), ({"timeout": 30.0}, Outcome.ROLLED_BACK)])
@simulated
async def test_a_nested_block_has_a_timeout_only_if_it_names_one(shop, options, outcome):
    with suppress(RolledBack):
        async with shop.coordinator, shop.begin(timeout=40) as tx, shop.begin(**options):
            await asyncio.sleep(31)

    assert outcome is tx.outcome


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("options", [{}, {"phases": 2}, {"timeout": 5}, {"label": "order 7"}, {"on_event": print}])
@simulated
async def test_a_nested_block_refuses_each_option_that_would_change_its_meaning(shop, options):
    async with shop.coordinator, shop.begin(phases=3):
        with pytest.raises(BadRequest, match="".join(options)) if options.keys() & {"phases", "on_event"} else nullcontext():
            async with shop.begin(**options):
                pass


@pytest.mark.parametrize("misfit", ["step", "confirm", "cancel"])
@simulated
async def test_a_call_that_cannot_bind_is_refused_before_it_is_registered(shop, misfit):
    async def fitting(seat, meal="none"):
        shop.calls.append(seat)

    async def other(seat, meal): ...

    functions = dict.fromkeys(("step", "confirm", "cancel"), fitting) | {misfit: other}
    book = shop.coordinator.action(functions["step"])
    book.confirm(functions["confirm"])
    book.cancel(functions["cancel"])

    with pytest.raises(RolledBack):
        async with shop.coordinator, shop.begin() as tx:
            with pytest.raises(BadRequest, match="meal"):
                await book("12A")

    assert (Outcome.ROLLED_BACK, {}, []) == (tx.outcome, tx._registrar.branches, shop.calls)


@simulated
async def test_a_decorator_may_supply_arguments(shop):
    async def book(airline, seat):
        return airline, seat

    @shop.coordinator.action
    @wraps(book)
    async def decorated(*args):
        return await book("airline", *args)

    async with shop.coordinator, shop.begin():
        assert ("airline", "12A") == await decorated("12A")


@simulated
async def test_a_step_without_a_compensation_does_not_run_in_a_transaction_that_has_failed(shop):
    with pytest.raises(RolledBack, match="no such customer"):
        async with shop.coordinator, shop.begin() as tx:
            tx._life.fail(LookupError("no such customer"))
            await shop.email()

    assert (Outcome.ROLLED_BACK, []) == (tx.outcome, shop.calls)


KEY_WRITES = {
    "put": lambda keys: keys.put("stock", "dropped"),
    "delete": lambda keys: keys.delete("stock"),
    "delete_range": lambda keys: keys.delete_range(prefix="s"),
    "compare_and_swap": lambda keys: keys.compare_and_swap("stock", expected="kept", value="dropped"),
}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("write", KEY_WRITES)
@simulated
async def test_dropping_a_key_write_restores_the_earlier_one(shop, write):
    async with shop.coordinator, shop.begin():
        await shop.keys.put("stock", "kept")
        await shop.refused_after(lambda: KEY_WRITES[write](shop.keys))
        assert "kept" == (await shop.keys.get("stock")).text

    assert "kept" == (await shop.client.get("stock")).text


@simulated
async def test_a_key_write_that_another_task_has_built_on_cannot_be_dropped(shop):
    async def write(pause_s):
        await asyncio.sleep(pause_s)
        await shop.keys.put("stock", "9")
        await asyncio.sleep(1)

    with pytest.raises(RolledBack, match="another task has written the key"):
        async with shop.coordinator, shop.begin():
            await asyncio.gather(shop.refused_after(lambda: write(0)), write(0.5))


@simulated
async def test_the_holder_of_a_discarded_generator_can_begin_another_transaction(shop):
    async def rows():
        async with shop.begin():
            yield

    async with shop.coordinator:
        await anext(generator := rows())
        await asyncio.ensure_future(generator.aclose())
        async with shop.begin() as tx:
            await shop.email()

    assert Outcome.COMMITTED is tx.outcome


@simulated
async def test_a_request_does_not_inherit_the_rolled_back_transaction_of_an_earlier_one(shop):
    async def application(*_):
        async with shop.begin():
            await shop.email()

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin():
                served = TransactionMiddleware(application, shop.coordinator)({"type": "http"}, None, None)
                both = asyncio.gather(served, application(), return_exceptions=True)
                raise LookupError

        assert [type(None), Closed] == list(map(type, await both))


@simulated
async def test_a_task_that_keeps_beginning_transactions_cannot_keep_the_coordinator_open(shop):
    outcomes = []

    async def work():
        while True:
            async with shop.begin() as tx:
                await asyncio.sleep(1)
                await shop.email()
            outcomes.append(tx.outcome)

    async with shop.coordinator:
        working = asyncio.create_task(work())
        await asyncio.sleep(0.5)

    assert (Unavailable, {Outcome.COMMITTED}) == (type(working.exception()), set(outcomes))


@simulated
async def test_a_transaction_that_the_log_has_refused_is_not_in_doubt(shop):
    async with shop.coordinator, shop.begin(timeout=1e9) as tx:
        with pytest.raises(BadRequest, match="30 days"):
            await tx.invite()

    assert Outcome.COMMITTED is tx.outcome


@pytest.mark.full
@simulated
async def test_a_timeout_that_is_nearly_used_up_is_not_an_invalid_argument(shop):
    with pytest.raises(RolledBack, match="timed out"):
        async with shop.coordinator, shop.begin(timeout=1) as tx:
            await asyncio.sleep(0.9901)
            with suppress(Unavailable, Uncertain):
                await tx.invite()
            await asyncio.sleep(1)


@simulated
async def test_the_server_never_sees_the_transaction_of_a_request(shop):
    seen = []

    async def server(*_):
        seen.append(current.get())

    async def application(scope, receive, send):
        async with shop.begin():
            await receive()
            await send({"type": "http.response.start", "status": 503})

    async with shop.coordinator:
        await TransactionMiddleware(application, shop.coordinator)({"type": "http"}, server, server)

    assert [None, None] == seen


async def leave_a_cancellation_count() -> None:
    """Cancels the current task and catches the error without calling `uncancel`."""
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(1)


@simulated
async def test_an_earlier_cancellation_changes_neither_the_retries_nor_the_error_at_the_deadline(shop):
    async def body():
        shop.calls.append("attempt")
        if len(shop.calls) == 1:
            raise ConnectionError
        await asyncio.sleep(60)

    async def work():
        await leave_a_cancellation_count()
        await shop.attempt()

    shop.body = body
    with pytest.raises(RolledBack, match="timed out"):
        async with shop.coordinator, shop.begin(timeout=5):
            working = asyncio.gather(work(), return_exceptions=True)
            await asyncio.sleep(2)

    assert (["attempt", "attempt", "undo"], Closed) == (shop.calls[:3], type((await working)[0]))
