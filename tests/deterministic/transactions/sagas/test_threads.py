"""A run has no outcome while a step that it has given up is still running, even if the leader changes."""

import asyncio

import pytest

from quorate.transactions import Refused, StepFailed
from quorate.transactions.model.sagas.records import Step, StepKind, StepState
from quorate.transactions.node.coordinator.driver import HEARTBEAT_TIMEOUT_MS
from quorate.transactions.node.coordinator.sagas.scheduler import Scheduler
from quorate.transactions.node.coordinator.sagas.table import RunTable
from tests.deterministic.transactions.sagas.commands import NOW_MS, start
from tests.deterministic.transactions.sagas.service import reached, shop, with_steps

__all__ = ["shop"]


@pytest.mark.parametrize("ending", ["commit", "refusal", "cancellation"])
@with_steps(attempts=1)
async def test_a_run_continues_beside_a_step_that_it_has_given_up_but_ends_after_the_second_compensation(shop, ending):
    may_return = asyncio.Event()

    async def hang_like_a_thread(args, kwargs, on_overdue, **_):
        on_overdue("timed out")
        await may_return.wait()
        return "receipt"

    async def function(saga):
        with pytest.raises(StepFailed):
            await saga.attempt(shop.book)
        if ending == "refusal":
            raise Refused("sold out")
        if ending == "cancellation":
            await saga.wait("paid")

    shop.book.call_once = hang_like_a_thread
    run = await shop.start(function)
    await asyncio.sleep(5)
    if ending == "cancellation":
        await run.cancel()
    with pytest.raises(TimeoutError):
        await run.result(timeout=20)
    assert 1 == len(shop.calls)
    may_return.set()
    await reached(run, "ended")

    assert ["cancel receipt"] == shop.calls[1:]


@pytest.mark.parametrize(
    ("state", "attempt_count", "may_linger"),
    [(StepState.DONE, 1, False), (StepState.DONE, 2, True), (StepState.PENDING, 1, True), (StepState.COMPENSATED, 1, True)],
)
def test_a_new_leader_assumes_that_an_unfinished_attempt_is_running_until_the_workers_have_had_time_to_poll(
    state, attempt_count, may_linger
):
    runs, step = RunTable(), Step(StepKind.ACTION, "book", 0, state=state, attempt_count=attempt_count)
    inherited, new = (start(number).new_run(NOW_MS)._replace(steps=(step,)) for number in (1, 2))
    runs.put(inherited)
    scheduler = Scheduler(runs, {}, 0)
    runs.put(new)

    assert may_linger == scheduler.is_lingering(inherited.gid, HEARTBEAT_TIMEOUT_MS - 1)
    assert not scheduler.is_lingering(new.gid, HEARTBEAT_TIMEOUT_MS - 1)
    assert not scheduler.is_lingering(inherited.gid, HEARTBEAT_TIMEOUT_MS)
