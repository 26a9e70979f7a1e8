"""The life cycle of a replica. Invariant: only a running replica accepts requests, and a failed or stopped one never runs again."""

from collections.abc import Mapping
from enum import Enum


class ReplicaState(Enum):
    """The state of a `Replica`. It is independent of the replica's role as a leader or a follower."""

    RUNNING = "running"
    """The replica accepts requests."""
    SUSPENDED = "suspended"
    """The replica refuses requests until it has been repaired. It keeps its log and its votes."""
    FAILED = "failed"
    """The disk, the engine or the state machine has failed. The replica does nothing until the node restarts."""
    STOPPED = "stopped"
    """The node is shutting down."""

    @property
    def is_final(self) -> bool:
        """True if the replica never leaves this state."""
        return not TRANSITIONS[self]


TRANSITIONS: Mapping[ReplicaState, frozenset[ReplicaState]] = {
    ReplicaState.RUNNING: frozenset({ReplicaState.SUSPENDED, ReplicaState.FAILED, ReplicaState.STOPPED}),
    # A rebuild that fails suspends the replica again.
    ReplicaState.SUSPENDED: frozenset({ReplicaState.RUNNING, ReplicaState.SUSPENDED, ReplicaState.FAILED, ReplicaState.STOPPED}),
    ReplicaState.FAILED: frozenset(),
    ReplicaState.STOPPED: frozenset(),
}


class LifeCycle:
    """The state of one replica, and the reason for it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.state = ReplicaState.RUNNING
        self.reason = ""
        """The reason why the replica has failed or is suspended, and otherwise an empty string."""
        self.refusal = ""
        """The error message for requests, or an empty string while the replica is running."""

    def become(self, state: ReplicaState, reason: str = "") -> bool:
        """Enters a state, or returns False if there is no such transition. Failures, repairs and the shutdown can occur in any order."""
        if state not in TRANSITIONS[self.state]:
            return False
        self.state, self.reason = state, reason
        self.refusal = {
            ReplicaState.RUNNING: "",
            ReplicaState.SUSPENDED: f"{self._node} stopped: {reason}",
            ReplicaState.FAILED: f"{self._node} stopped: {reason}; fix the cause and restart the node",
            ReplicaState.STOPPED: f"{self._node} is shutting down",
        }[state]
        return True
