"""Runs of durable sagas in the metrics of ordinary transactions."""

from quorate.steps import finished
from quorate.transactions.model.sagas.commands import InterveneInRun, Intervention, StartRun
from quorate.transactions.model.sagas.records import RunState, Step, StepKind, StepState
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.coordinator.unfinished import samples

HOUR_MS = 3_600_000


def test_the_time_that_a_run_has_slept_does_not_make_its_compensation_overdue():
    def oldest_s():
        return next(each.value for each in samples(machine, None, HOUR_MS + 2_000) if each.name.endswith("oldest_unfinished_seconds"))

    machine = CoordinatorMachine()
    run = StartRun("0" * 32, "shop/checkout/a", 1, b"", 2 * HOUR_MS, HOUR_MS, "", "").new_run(0)
    steps = Step(StepKind.ACTION, "reserve@shop+cancel", 0, state=StepState.DONE), Step(StepKind.SLEEP, "", 0)
    machine.runs.put(run._replace(state=RunState.WAITING, steps=steps))
    assert 0 == oldest_s()

    finished(machine.change_run(HOUR_MS, InterveneInRun(run.gid, Intervention.CANCEL, "")))
    assert 2 == oldest_s()
