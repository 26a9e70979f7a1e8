"""A workload that was written for an earlier release still has its hooks called."""

from collections.abc import Callable

from quorate.testkit.chaos import Workload
from quorate.testkit.chaos.workloads.workload import ClientTasks


def test_an_override_of_disturb_is_what_the_run_calls_to_inject_faults() -> None:
    class Older(Workload):
        async def disturb(self, duration_s: float, report_progress: Callable[[str], None]) -> None:
            report_progress("own fault")

    assert Older.inject_faults is Older.disturb
    assert Older.inject_faults is not Workload.inject_faults


def test_an_override_of_patience_s_sets_the_grace_period_of_stop() -> None:
    class Older(ClientTasks):
        patience_s = 7.0

    assert 7.0 == Older.stop_grace_s
