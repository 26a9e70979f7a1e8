"""Finds the fault that explains why a node stopped by itself. If there is none, the run has found a bug.

Only a faulty disk is an explanation. A node must tolerate dead peers, lossy links, jumping clocks, a power cut on a disk that keeps synced
data, and an empty disk. Nodes that the run itself ended (kill, stop) are not considered; and if a restarted node finds its address in use,
another program of the machine is the reason, not a bug."""

from collections.abc import Iterable

from quorate.cluster.local.endings import Ending
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import FailDisk, FlipBit, FullDisk, LyingDisk

BROKEN = (FullDisk, FailDisk)
"""A replica stops while these last."""
DAMAGED = (FlipBit, LyingDisk)
"""The damage stays in the log, and may be detected by a restart much later."""
SIGHT_NS = 1_000_000_000
"""A stopped replica is noticed after this time at most: nodes are asked ten times a second, and a stopped one answers at once."""
ADDRESS_TAKEN = "address already in use"
"""The last error of a node whose address another program took while it was down."""


def explained(ending: Ending, tried: Iterable[Injection]) -> str:
    """The fault that caused it, as text; empty if there is none. `tried`: all faults that were begun, even if only partly."""
    if ending.log and ADDRESS_TAKEN in ending.log[-1]:
        return "another program, which listens at its address now"
    return next((injection.text for injection in tried if _explains(injection, ending)), "")


def _explains(injection: Injection, ending: Ending) -> bool:
    if ending.node not in injection.nodes or ending.at_ns < injection.attempted_ns:
        return False
    if isinstance(injection.fault, DAMAGED):
        return True
    is_over = injection.ended_ns is not None and ending.at_ns > injection.ended_ns + SIGHT_NS
    return isinstance(injection.fault, BROKEN) and not is_over
