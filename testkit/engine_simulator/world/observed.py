"""The state of a simulated node that invariants and client requests read. The driver that changes it is in node.py."""

from quorate.protocols.core import Configuration, Core, Member, NodeId
from quorate.testkit.engine_simulator.coverage import Coverage
from quorate.testkit.engine_simulator.world.clock import NodeClock
from quorate.testkit.engine_simulator.world.disk import LogContents, SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import Machine
from quorate.testkit.engine_simulator.world.schedule import Schedule


class ObservedNode:
    """`core` is None while the node is down; its disk, clock and name outlive that."""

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
        """The id of its disk; a wiped disk has another."""
        self.bootstrap = bootstrap
        self.disk = disk
        self.clock = clock
        self.core: Core | None = None
        self.incarnation = 0
        """Of this node, in all."""
        self.uncounted = 0
        """How many of its incarnations its disk knows nothing of: they were counted on one that is lost."""
        self.machine = machine
        self.coverage = coverage
        self._schedule = schedule
        self._ticks = 0
        # What the invariant checker stores for this node.
        self.written = LogContents()
        self.term = self.commit = self.leads = self.taken = 0
        self.promised: tuple[int, NodeId | None] = (0, None)

    def __repr__(self) -> str:
        state = "down" if self.core is None else f"term={self.term} commit={self.commit} applied={self.machine.applied}"
        return f"<{self.name}#{self.incarnation} {state}>"

    @property
    def counted(self) -> int:
        """The incarnation as its disk counts, and so as it is known to the core: a new disk begins at 1."""
        return self.incarnation - self.uncounted

    @property
    def on_time(self) -> bool:
        """Whether the core was told of every tick up to now."""
        return self._ticks == self.clock.ticks(self._schedule.now)

    def written_configuration(self, below: int | None = None) -> Configuration:
        """The latest configuration in the log as written (before the index `below`), committed or not, running or not."""
        return self.written.configuration(below) or self.bootstrap

    def votes_in(self, configuration: Configuration) -> bool:
        """Whether this node, with the disk that it has, is a voter."""
        one = configuration.get(self.name)
        return one is not None and one.voter and one.storage == self.storage and not self.disk.damaged
