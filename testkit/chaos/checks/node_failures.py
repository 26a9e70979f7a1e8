"""Finds the fault that explains why a node stopped unexpectedly. If there is none, the run has found a bug.

Only a disk fault is a valid explanation. A node must tolerate dead peers, lossy links, clock jumps, an empty disk, and a power failure that
preserves synced data. Nodes that the run itself killed or stopped are not considered. If a restarted node finds its address in use, the
cause is another program on the machine and not a bug.
"""

from collections.abc import Iterable

from quorate.cluster.local.exits import UnexpectedExit
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import FailDisk, FlipBit, FullDisk, LyingDisk

STOPPING_FAULTS = (FullDisk, FailDisk)
"""The faults that stop a replica while they are active."""
CORRUPTING_FAULTS = (FlipBit, LyingDisk)
"""The faults whose damage stays in the log and may be detected by a much later restart."""
DETECTION_NS = 1_000_000_000
"""The maximum delay until a stopped replica is noticed. Nodes are polled ten times a second, and a stopped one responds immediately."""
ADDRESS_TAKEN = "address already in use"
"""The last error of a node whose address was taken by another program while the node was down."""


def explain_exit(ending: UnexpectedExit, tried: Iterable[Injection]) -> str:
    """Describes the cause of an exit, or returns an empty string. `tried` holds all faults that were started, even if only partly."""
    if ending.log and ADDRESS_TAKEN in ending.log[-1]:
        return "another program that now listens on its address"
    return next((injection.text for injection in tried if _explains(injection, ending)), "")


def _explains(injection: Injection, ending: UnexpectedExit) -> bool:
    if ending.node not in injection.nodes or ending.at_ns < injection.attempted_ns:
        return False
    if isinstance(injection.fault, CORRUPTING_FAULTS):
        return True
    is_over = injection.ended_ns is not None and ending.at_ns > injection.ended_ns + DETECTION_NS
    return isinstance(injection.fault, STOPPING_FAULTS) and not is_over
