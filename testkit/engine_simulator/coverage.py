"""What a run has reached: which fault hit which role in which phase, and which branches of recovery were taken.

It counts only strikes and rare events, so that it does not slow the steps down. A run proves nothing about branches that it never reached.
"""

from quorate.protocols.core import Configuration, Recovered

PHASES = ("forming", "electing", "changing members", "snapshot under way", "catching up", "steady")
"""Nothing is committed yet; the newest term has no leader; a configuration is not committed; an image is being streamed; a running member
is far behind what is committed; none of these. The first that applies counts."""

ROLES = ("leader", "candidate", "follower", "learner", "outsider", "down")
"""An outsider runs and is in no configuration that it knows of."""


class Coverage:
    """Counters of one world."""

    def __init__(self) -> None:
        self.faults: dict[tuple[str, str, str], int] = {}
        """(fault, role of the victim, phase): how often."""
        self.sometimes: dict[str, int] = {}
        """How often each branch was taken: the notes of the cores by their kinds, and the events of nodes, disks and transfers."""

    def hit(self, fault: str, role: str, phase: str) -> None:
        self.faults[fault, role, phase] = self.faults.get((fault, role, phase), 0) + 1

    def reach(self, branch: str, count: int = 1) -> None:
        self.sometimes[branch] = self.sometimes.get(branch, 0) + count

    def recovered(self, recovered: Recovered) -> None:
        """A node starts from what its disk gave back."""
        if recovered.snapshot is not None:
            self.reach("recovered: snapshot and entries" if recovered.entries else "recovered: snapshot")
        else:
            self.reach("recovered: entries" if recovered.entries else "recovered: nothing")

    def truncated(self, configuration: Configuration | None, index: int) -> None:
        """A node drops what lies above `index`; its latest configuration was this one."""
        if configuration is not None and configuration.index > index:
            self.reach("configuration taken back")
