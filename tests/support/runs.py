"""The verdict of a chaos run as the outcome of a test."""

from collections.abc import Sequence

from quorate.testkit.chaos.record import RunVerdict
from quorate.testkit.chaos.workloads.workload import Workload
from tests.support.waiting import PATIENCE_S, TimedOut, until

CONCLUSIVE_S = 25
"""A duration of faults in which a slow, busy machine acknowledges the operations that a verdict requires."""


def require_passed(verdict: RunVerdict, reasons: Sequence[str]) -> None:
    """A violation fails the assertion. A run that shows nothing raises TimedOut, so it is repeated once and fails if it stays so."""
    if verdict in (RunVerdict.INCONCLUSIVE, RunVerdict.UNKNOWN):
        raise TimedOut(f"the run is {verdict.value}: {' '.join(reasons)}")
    assert RunVerdict.PASSED is verdict, reasons


async def until_acknowledged(workload: Workload, operation_count: int) -> None:
    """Waits until the workload has that many acknowledged operations in all. Raises the error that ended one of its clients, if any."""

    def has_enough() -> bool:
        workload.check()
        return workload.meter.acknowledged >= operation_count

    await until(has_enough, f"{operation_count} acknowledged operations", patience_s=3 * PATIENCE_S)
