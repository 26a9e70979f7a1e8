"""The part of a simulated node's state that is visible to invariant checks and client requests. `Node`, in node.py, updates this state."""

from quorate.protocols.core import Configuration, Core, Member, NodeId
from quorate.testkit.engine_simulator.coverage import Coverage
from quorate.testkit.engine_simulator.world.clock import NodeClock
from quorate.testkit.engine_simulator.world.disk import LogContents, SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import Machine
from quorate.testkit.engine_simulator.world.schedule import Schedule


class ObservedNode:
    """The observable state of a simulated node. While the node is down, `core` is None, but the node keeps its disk, clock and name."""

    def __init__(
        self,
        member: Member,
        bootstrap: Configuration,
        disk: SimulatedDisk,
        clock: NodeClock,
        machine: Machine,
        schedule: Schedule,
        coverage: Coverage,
    ) -> None:
        self.name: NodeId = member.name
        self.number = member.number
        self.storage = member.storage
        """The ID of the node's disk. Wiping the disk changes the ID."""
        self.bootstrap = bootstrap
        self.disk = disk
        self.clock = clock
        self.core: Core | None = None
        self.incarnation = 0
        """The number of times that this node has started, on any disk."""
        self.uncounted = 0
        """The number of incarnations that the current disk does not record, because they ran on a disk that was lost."""
        self.machine = machine
        self.coverage = coverage
        self._schedule = schedule
        self._ticks = 0
        # State that the invariant checker keeps for this node.
        self.written = LogContents()
        self.term = self.commit = self.leads = self.taken = 0
        self.promised: tuple[int, NodeId | None] = (0, None)

    def __repr__(self) -> str:
        state = "down" if self.core is None else f"term={self.term} commit={self.commit} applied={self.machine.applied}"
        return f"<{self.name}#{self.incarnation} {state}>"

    @property
    def counted(self) -> int:
        """The incarnation number that is stored on the disk and passed to the core. It restarts at 1 on a new disk."""
        return self.incarnation - self.uncounted

    @property
    def on_time(self) -> bool:
        """True if the core has been notified of every tick so far."""
        return self._ticks == self.clock.ticks(self._schedule.now)

    def written_configuration(self, below: int | None = None) -> Configuration:
        """Returns the latest configuration that has been written to the log, even if it is uncommitted or the node is down.

        If `below` is given, only lower indexes are considered.
        """
        return self.written.configuration(below) or self.bootstrap

    def votes_in(self, configuration: Configuration) -> bool:
        """Returns whether this node, with its current disk, is a voter in `configuration`."""
        one = configuration.get(self.name)
        return one is not None and one.voter and one.storage == self.storage and not self.disk.damaged
