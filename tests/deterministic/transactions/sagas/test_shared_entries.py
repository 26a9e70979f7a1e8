"""A step's result and a short sleep share the log entry of the next operation, and no guarantee pays for that."""

import asyncio

import pytest

from quorate.transactions import RolledBack
from quorate.transactions.application.sagas.execution import SHORT_SLEEP_S
from quorate.transactions.application.sagas.journal import RESULT_DELAY_S
from quorate.transactions.model.sagas.records import StepKind, StepState
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.coordinator.sagas import transitions
from tests.deterministic.transactions.sagas.service import in_turn, reached, shop, with_steps, with_worker
from tests.support.transactions.simulated_shop import simulated
from tests.support.waiting import until

__all__ = ["shop"]
REPEAT_COUNT = 10


@pytest.fixture
def entries(monkeypatch) -> list[bytes]:
    applied, start_command = [], CoordinatorMachine.start_command
    monkeypatch.setattr(CoordinatorMachine, "start_command", lambda self, entry: applied.append(entry.data) or start_command(self, entry))
    return applied


ROUNDS = {
    "a step": (1, lambda shop: [lambda saga: shop.book()]),
    "a recorded value": (1, lambda shop: [lambda saga: saga.record("value", int)]),
    "a step and a short sleep": (1, lambda shop: [lambda saga: shop.book(), lambda saga: saga.sleep(RESULT_DELAY_S / 2)]),
    "a step and a long sleep": (4, lambda shop: [lambda saga: shop.book(), lambda saga: saga.sleep(SHORT_SLEEP_S + 0.01)]),
}


@pytest.mark.parametrize("name", ROUNDS)
def test_the_number_of_log_entries(entries, shop, name):
    entry_count, operations = ROUNDS[name]

    @with_worker
    async def count(shop):
        await asyncio.sleep(1.1)
        entries.clear()
        await (await shop.start(in_turn(*operations(shop) * REPEAT_COUNT))).result()

    count(shop=shop)
    assert 2 + entry_count * REPEAT_COUNT == len(entries), "the start and the end take one entry each"


@with_worker
async def test_a_result_does_not_wait_for_a_slow_function(shop):
    run = await shop.start(in_turn(lambda _: shop.book("receipt"), lambda _: asyncio.sleep(10), lambda _: shop.book()))
    await until(lambda: shop.calls)
    await asyncio.sleep(2 * RESULT_DELAY_S)

    assert [StepState.DONE] == [step.state for step in (await shop.log.get("shop/order/7")).steps]
    await run.result()


@with_steps(attempts=1)
async def test_the_result_of_a_step_that_cannot_be_repeated_is_logged_before_the_function_sees_it(shop):
    async def function(saga):
        await shop.book()
        return [step.state for step in (await shop.log.get("shop/order/7")).steps]

    assert [StepState.DONE] == await (await shop.start(function)).result()


@pytest.mark.parametrize("late_s", [-0.001, 0, 0.0001, 0.0003, 0.001, 0.003])
@with_worker
async def test_operations_that_race_with_the_write_of_a_result_are_logged_once(shop, late_s):
    sleeps = (lambda saga: saga.sleep(RESULT_DELAY_S + late_s), lambda saga: saga.sleep(0), lambda saga: saga.sleep(0))
    run = await shop.start(in_turn(lambda _: shop.book(), *sleeps, lambda _: shop.book(), lambda saga: saga.sleep(1)))
    await run.result()

    expected = [StepKind.ACTION, *[StepKind.SLEEP] * 3, StepKind.ACTION, StepKind.SLEEP]
    assert expected == [step.kind for step in (await shop.log.get("shop/order/7")).steps]
    assert ["book", "book"] == shop.calls


@with_worker
async def test_a_loop_of_short_sleeps_notices_its_cancellation(shop):
    run = await shop.start(in_turn(lambda _: shop.book("receipt"), *[lambda saga: saga.sleep(SHORT_SLEEP_S)] * 500))
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(RolledBack):
        await run.result(timeout=1)

    assert ["book", "cancel receipt"] == shop.calls


@pytest.mark.parametrize("room", [3, 4])
@with_worker
async def test_a_short_sleep_without_room_in_the_journal_makes_the_run_stuck_and_keeps_the_result_before_it(shop, monkeypatch, room):
    monkeypatch.setattr(transitions, "STEPS_MAX", room)
    run = await shop.start(in_turn(*[lambda _: shop.book(), lambda saga: saga.sleep(0)] * 5))

    assert f"at most {room} steps" in (await reached(run, "stuck")).reason
    assert [StepState.DONE] * 2 == [step.state for step in (await shop.log.get("shop/order/7")).steps if step.kind == StepKind.ACTION]


@simulated
async def test_short_sleeps_give_their_slot_to_a_waiting_run(shop):
    async def function(saga):
        for _ in range(100 if saga.id == "pacing" else 0):
            await saga.sleep(SHORT_SLEEP_S)

    async with shop.coordinator, shop.coordinator.run_sagas(concurrency=1):
        pacing = await shop.start(function, "pacing")
        await asyncio.sleep(1)
        await (await shop.start(function, "other")).result(timeout=1)
        await pacing.result()
