"""The coverage of a run: which faults hit nodes in which role and cluster phase, and which recovery code paths were taken.

A run proves nothing about code paths that it never reached. Only injected faults and rare events are counted, to keep the simulation fast.
"""

from quorate.protocols.core import Configuration, Recovered

PHASES = ("forming", "electing", "changing members", "snapshot under way", "catching up", "steady")
"""The phases of a cluster. The first one that applies is used:

- forming: nothing has been committed yet.
- electing: the newest term has no leader.
- changing members: a configuration is uncommitted.
- snapshot under way: a snapshot is being streamed.
- catching up: a running member is far behind the commit index.
- steady: none of the above.
"""

ROLES = ("leader", "candidate", "follower", "learner", "outsider", "down")
"""The roles that a node can have. An "outsider" is a running node that is not a member according to its own copy of the configuration."""


class Coverage:
    """The coverage counters of one simulator run."""

    def __init__(self) -> None:
        self.faults: dict[tuple[str, str, str], int] = {}
        """The number of injected faults, by (fault, role of the affected node, phase)."""
        self.sometimes: dict[str, int] = {}
        """The number of times that each notable code path was taken. A key is either a `Note.kind` that a core reported, or the name of a
        node, disk or snapshot transfer event.
        """

    def hit(self, fault: str, role: str, phase: str) -> None:
        self.faults[fault, role, phase] = self.faults.get((fault, role, phase), 0) + 1

    def reach(self, branch: str, count: int = 1) -> None:
        self.sometimes[branch] = self.sometimes.get(branch, 0) + count

    def recovered(self, recovered: Recovered) -> None:
        """Records what a starting node recovered from its disk."""
        if recovered.snapshot is not None:
            self.reach("recovered: snapshot and entries" if recovered.entries else "recovered: snapshot")
        else:
            self.reach("recovered: entries" if recovered.entries else "recovered: nothing")

    def truncated(self, configuration: Configuration | None, index: int) -> None:
        """Records that a node truncated its log after `index`, but only if the truncation removed the node's latest configuration
        (`configuration`).
        """
        if configuration is not None and configuration.index > index:
            self.reach("configuration taken back")
