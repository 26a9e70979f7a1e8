"""Finds the fault that explains why a node stopped unexpectedly. If no fault explains it, the chaos run has found a bug.

Only a disk or memory fault explains it. A node must tolerate dead peers, lossy links, clock jumps, an empty disk, and a power failure that
preserves synced data. Nodes that the run itself killed or stopped are not considered. If another command killed the node or injected such a
fault, or if a restarted node finds its address in use, the cause is another program on the machine and not a bug.
"""

from collections.abc import Iterable

from quorate.cluster.targets.exits import UnexpectedExit
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import CorruptState, FailDisk, FullDisk, LostWrites, LyingDisk
from quorate.testkit.chaos.faults.ledger import ForeignFault

STOPPING_FAULTS = (FullDisk, FailDisk, CorruptState)
"""The faults that keep a replica stopped for as long as the fault is active."""
CORRUPTING_FAULTS = (LostWrites, LyingDisk)
"""The faults that permanently damage the log. A node might not detect the damage until it restarts much later."""
DETECTION_NS = 1_000_000_000
"""The longest time it takes to notice that a replica has stopped. Nodes are polled ten times a second, and a node whose replica has stopped
responds immediately.
"""
ADDRESS_TAKEN = "address already in use"
"""The text that appears in a node's last log line if another program bound the node's address while the node was down."""
FOREIGN = "a fault that this run did not inject"
UNSEEN = "a crash or a kill, which the run cannot distinguish without access to the process; check the node's log"


def explain_exit(ending: UnexpectedExit, tried: Iterable[Injection], foreign: Iterable[ForeignFault] = ()) -> str:
    """Returns a description of what caused a node to exit, or an empty string if the cause is unknown.

    The `tried` argument lists all faults that were started, including those that were only partly injected.
    """
    if ending.log and ADDRESS_TAKEN in ending.log[-1]:
        return "another program that now listens on its address"
    if ending.was_requested:
        return FOREIGN
    earlier = (each.sighting for each in foreign if each.first_seen_ns - DETECTION_NS <= ending.at_ns)
    is_foreign = any(each.can_stop_node and ending.node in each.nodes for each in earlier)
    otherwise = FOREIGN if is_foreign else UNSEEN if ending.was_requested is None else ""
    return next((injection.text for injection in tried if _explains(injection, ending)), otherwise)


def _explains(injection: Injection, ending: UnexpectedExit) -> bool:
    if ending.node not in injection.nodes or ending.at_ns < injection.attempted_ns:
        return False
    if isinstance(injection.fault, CORRUPTING_FAULTS):
        return True
    is_over = injection.ended_ns is not None and ending.at_ns > injection.ended_ns + DETECTION_NS
    return isinstance(injection.fault, STOPPING_FAULTS) and not is_over
