"""A simulated cluster, or world: nodes, links, disks, clocks and snapshot transfers on one event queue, with invariant checks.

A world injects no faults by itself. The nemesis or a scenario supplies the faults, and the workload or a scenario supplies the clients.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from random import Random

from quorate.protocols.core import Configuration, Member, Message, NodeId, Transfer
from quorate.testkit.engine_simulator.coverage import Coverage
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.trace import Trace
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.clock import NodeClock
from quorate.testkit.engine_simulator.world.crash_point import CrashPoint
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import Image, Machine, MakeMachine
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.policy import PPM
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule

# A full check visits all nodes. At this interval, full checks take a few percent of the run time.
FULL_CHECK_EVENTS = 512

# The maximum delay with which a node is notified of a closed connection.
HINT_NS_MAX = 5 * MILLISECOND

# A node that is this many entries behind is catching up, rather than just waiting for the next message.
BEHIND_ENTRIES = 20

CORE_ASSERTION = "the engine raises no exception and fails no assertion"


def member(number: int, *, voter: bool = True, promote: bool = False) -> Member:
    return Member(f"n{number}", number, storage=f"disk{number}", voter=voter, promote=promote)


def claim(node: Node) -> tuple[int, ...]:
    """Returns the log position of the node's configuration. The node presents this position when it connects, as evidence that it is a
    member with its current disk.

    If the node's own configuration does not list the node with its current disk, returns an empty tuple.
    """
    assert node.core is not None, node
    configuration = node.core.configuration
    own = configuration.get(node.name)
    return configuration.place if own is not None and own.storage == node.storage else ()


class World:
    """A simulated cluster. Tests can pass `node_class`, `disk_class` or `checker_class` to replace the driver, the disk or the checker."""

    def __init__(
        self,
        engine: Engine,
        settings: Settings,
        seed: int,
        *,
        node_class: type[Node] = Node,
        disk_class: type[SimulatedDisk] = SimulatedDisk,
        checker_class: type[InvariantChecker] | None = None,
        machine: MakeMachine = Machine,
        trace: bool = False,
        timed: bool = True,
    ) -> None:
        self.engine = engine
        self.settings = settings
        self.seed = seed
        self._options = engine.options(settings)
        self.rng = Random(f"{seed}/world")
        self.schedule = Schedule(Random(f"{seed}/ties"))
        self.trace = Trace(self.schedule, trace, timed)
        self.coverage = Coverage()
        self.network = self.make_network()
        self.bootstrap = Configuration(tuple(member(number) for number in range(1, settings.nodes + 1)))
        self.nodes: dict[NodeId, Node] = {}
        watched = replace(engine, lease=None) if settings.clocks_jump else engine
        self.checker = (checker_class or engine.checker or InvariantChecker)(watched, self.bootstrap, self.nodes)
        self.checker.committed_log.alpha = 0 if engine.alpha is None else engine.alpha(self._options)
        self.slow_disks: set[NodeId] = set()  # used only for membership tests, never iterated
        """The nodes on which every fsync is slow."""
        self._wiped = False
        """True once a disk has been wiped. From then on, each connection must check the peer's disk ID."""
        self._numbers = 0
        self.allows_sleep = False
        self.healthy = False
        """While this is True, no fsync is slow and no snapshot transfer fails, regardless of the settings."""
        self.fsync_delay_ns = 0
        """The time that is added to every fsync of a healthy cluster."""
        self.streaming = 0
        """The number of snapshot transfers in progress."""
        self.events = 0
        self.machine = machine
        self._node_class = node_class
        self._disk_class = disk_class
        for one in self.bootstrap.members:
            self.add(one, self.bootstrap)

    def make_network(self) -> Network:
        return Network(self.seed, self.schedule, self.deliver, self.settings.rule, on_broken=self._on_broken)

    def options_of(self, name: NodeId) -> object:
        """Returns the engine options for one node."""
        return self._options

    # --- nodes ---

    def add(self, joining: Member, bootstrap: Configuration) -> Node:
        """Adds a stopped node that knows only the `bootstrap` configuration, which is empty for a joining node."""
        disk = self._disk_class(self.schedule, Random(f"{self.seed}/disk/{joining.name}"), partial(self._fsync_ns, joining.name))
        offset = self.rng.randrange(1_000 * self.settings.tick_ns)
        clock = NodeClock(self.settings.tick_ns, offset)
        node = self._node_class(self, joining, bootstrap, disk, clock, self.network.transport(joining.name))
        disk.on_failed = lambda reason: self.fail(node, reason)
        self.nodes[joining.name] = node
        self._numbers = max(self._numbers, joining.number)
        return node

    def next_number(self) -> int:
        """Returns a numeric node ID that has never been used. A node gets a new ID with each new disk, so that the node's proposal IDs stay
        unique.
        """
        self._numbers += 1
        return self._numbers

    def start(self, node: Node, crash_point: CrashPoint | None = None) -> bool:
        """Starts the node's next incarnation. Returns False if its disk is corrupted or full."""
        obstacle = "its log is damaged" if node.disk.damaged else "its disk is full" if node.disk.full else ""
        if obstacle:
            self.coverage.reach(f"start refused: {obstacle}")
            self.trace.record(node.name, f"does not start: {obstacle}")
            return False
        if node.disk.torn:
            node.disk.torn = 0
            self.coverage.reach("recovered: torn tail cut")
            self.trace.record(node.name, "cuts a torn tail off its log")
        self.trace.record(node.name, f"starts, incarnation {node.incarnation + 1}")
        node.start(crash_point)
        return True

    def run_clock(self, node: Node) -> None:
        """Schedules a call of `Node.turn` at each tick of the node's clock, until the current incarnation ends."""
        self.schedule.after(node.clock.until_next_ns(self.schedule.now), self._ticks, node, node.incarnation)

    def _ticks(self, node: Node, incarnation: int) -> None:
        if node.incarnation == incarnation and node.core is not None:
            if not node.paused:
                node.turn()
            self.run_clock(node)

    def crash(self, node: Node) -> None:
        """Kills the node's process. The node's connections close, and its disk keeps the synced batches and a prefix of the unsynced
        batches.
        """
        if node.core is None:
            return
        self.trace.record(node.name, "crashes")
        node.stop()
        node.disk.crash()
        node.written = node.disk.durable.copy()
        for name in self.nodes:
            if name != node.name:
                self.hint(name, node.name)

    def fail(self, node: Node, reason: str) -> None:
        """Stops a replica whose log cannot be written. The replica sends nothing until it is restarted, and no peer is notified."""
        if node.core is not None:
            self.coverage.reach(f"stopped: {reason}")
            self.trace.record(node.name, f"stops: {reason}")
            node.stop()
            node.disk.crash()
            node.written = node.disk.durable.copy()

    def wipe(self, node: Node) -> None:
        """Gives a stopped node an empty disk with a new ID. The node keeps its name but has no knowledge of the cluster."""
        assert node.core is None, node
        self.trace.record(node.name, "has lost its disk")
        node.disk.wipe()
        node.written = node.disk.durable.copy()
        node.number = self.next_number()
        node.storage = member(node.number).storage
        node.bootstrap = Configuration()
        node.uncounted = node.incarnation
        self.network.close(node.name)
        self._wiped = True

    def admitted(self, source: Node, destination: Node) -> bool:
        """Returns True if two nodes can connect, which requires each node to accept the other's disk ID."""
        if source.core is None or destination.core is None:
            return True
        return all(
            one.accepts_disk(other.name, other.storage, claim(other)) for one, other in ((source, destination), (destination, source))
        )

    def hint(self, name: NodeId, peer: NodeId) -> None:
        """Notifies a node, with probability `hint_ppm`, that its connection to a peer broke. The node is not notified if the
        link is cut.
        """
        if not self.network.is_cut(peer, name) and self.rng.randrange(PPM) < self.settings.hint_ppm:
            self.schedule.after(self.rng.randrange(HINT_NS_MAX), self._unreachable, name, peer)

    def _on_broken(self, source: NodeId, destination: NodeId) -> None:
        """Handles a connection that was closed because of a corrupted frame. Each node is notified with probability `hint_ppm`."""
        self.trace.record(destination, f"closes the connection from {source}: a frame is damaged")
        self.coverage.reach("connection closed for a damaged frame")
        self.hint(source, destination)
        self.hint(destination, source)

    def _unreachable(self, name: NodeId, peer: NodeId) -> None:
        self.trace.record(name, f"loses its connection to {peer}")
        if sleep := self.nodes[name].sleep:
            sleep.reports.forget(peer)
        self.nodes[name].notify(lambda core: core.unreachable(peer))

    def deliver(self, source: NodeId, destination: NodeId, message: Message) -> None:
        node = self.nodes.get(destination)
        if node is not None:
            if self._wiped and not self.admitted(self.nodes[source], node):
                self.coverage.reach("refused: another disk under a known name")
                return
            node.deliver(source, message)

    def leader(self) -> Node | None:
        """Returns the leader with the highest term, or None if there is no leader."""
        leading = [node for node in self.nodes.values() if node.core is not None and node.leads]
        return max(leading, key=lambda node: node.leads, default=None)

    def role(self, node: Node) -> str:
        """Returns the node's role, which is one of `coverage.ROLES`."""
        return "down" if node.core is None else self.engine.view.role(node.core)

    def phase(self) -> str:
        """Returns the cluster's phase, which is one of `coverage.PHASES`."""
        committed = self.checker.committed_log.end
        if not committed:
            return "forming"
        running = [node for node in self.nodes.values() if node.core is not None]
        leader = self.leader()
        if leader is None or leader.core is None or any(node.term > leader.term for node in running):
            return "electing"
        configuration = leader.core.configuration
        if configuration.index > leader.commit:
            return "changing members"
        if self.streaming:
            return "snapshot under way"
        if any(node.machine.applied + BEHIND_ENTRIES < committed and node.name in configuration.names for node in running):
            return "catching up"
        return "steady"

    # --- quorums ---

    def configurations(self) -> list[Configuration]:
        """Returns the configurations that could be in effect.

        These are the last committed configuration, any earlier ones that it still depends on, and any later ones in the log of any node.
        """
        committed_log = self.checker.committed_log
        committed = committed_log.configuration
        written = [node.written_configuration() for node in self.nodes.values()]
        return [*self._replaced(), committed, *(configuration for configuration in written if configuration.index > committed.index)]

    def _replaced(self) -> list[Configuration]:
        """Returns the superseded configurations on which later configurations still depend, oldest first."""
        known, found = self.engine.known, list[Configuration]()
        if known is None:
            return found
        for configuration, following, end in self.checker.committed_log.replacements():
            found.append(configuration)
            voters = [node for node in self.nodes.values() if node.votes_in(following)]
            if 2 * sum(known(node.disk.durable) >= end for node in voters) > len(following.voters):
                found.clear()
        return found

    def is_quorum(self, names: Sequence[NodeId]) -> bool:
        """Returns True if the given nodes hold a majority of the valid votes in every configuration that could be in effect.

        This includes configurations that can arise without an operator's request. A leader promotes some learners automatically, which can
        increase the number of votes that a majority requires.
        """
        return all(
            2 * sum(self.nodes[name].votes_in(one) for name in names) > len(one.voters) + self._promotable(one, names)
            for one in self.configurations()
        )

    @staticmethod
    def _promotable(configuration: Configuration, but: Sequence[NodeId]) -> int:
        return sum(one.promote and not one.voter and one.name not in but for one in configuration.members)

    # --- client requests ---

    def request(self, name: NodeId, operation: Operation) -> bool:
        node = self.nodes.get(name)
        if node is None or node.core is None:
            return False
        node.request(operation)
        return True

    def give_up(self, name: NodeId, operation: Operation) -> None:
        self.nodes[name].requests.give_up(operation)

    # --- disks and snapshot transfers ---

    def _fsync_ns(self, name: NodeId) -> int:
        settings, rng = self.settings, self.rng
        if self.healthy:
            return self.fsync_delay_ns + rng.randrange(settings.fsync_ns + 1)
        if name in self.slow_disks or (settings.slow_fsync_ppm and rng.randrange(PPM) < settings.slow_fsync_ppm):
            return rng.randrange(settings.slow_fsync_ns + 1)
        return rng.randrange(settings.fsync_ns + 1)

    def transfer(self, source: Node, transfer: Transfer, image: Image) -> None:
        """Streams a snapshot image. The transfer takes time and may fail."""
        took = self.settings.snapshot_ns * self.rng.randint(1, 10)
        broken = not self.healthy and self.rng.randrange(PPM) < self.settings.snapshot_break_ppm
        self.streaming += 1
        self.schedule.after(took, self._finish, source, source.incarnation, transfer, image, broken)

    def _finish(self, source: Node, incarnation: int, transfer: Transfer, image: Image, broken: bool) -> None:
        self.streaming -= 1
        self.finish(source, incarnation, transfer, image, broken)

    def finish(self, source: Node, incarnation: int, transfer: Transfer, image: Image, broken: bool) -> None:
        """Completes a snapshot transfer, successfully or not."""
        target = self.nodes.get(transfer.to)
        alive = source.core is not None and source.incarnation == incarnation
        there = target is not None and target.core is not None and self.admitted(source, target)
        if broken or target is None or not there or not alive or self.network.is_cut(source.name, transfer.to):
            self.coverage.reach("snapshot transfer broken")
            self.trace.record(source.name, f"fails to stream snapshot {image.snapshot.index} to {transfer.to}")
            self._report(source, incarnation, transfer, False)
            return
        target.disk.save(image, lambda durable: self._stored(source, incarnation, target, transfer, image, durable))

    def _stored(self, source: Node, incarnation: int, target: Node, transfer: Transfer, image: Image, durable: bool) -> None:
        if durable:
            self.trace.record(target.name, f"has stored snapshot {image.snapshot.index} from {source.name}")
            if not target.crashes_after("image"):
                target.notify(lambda core: core.received(source.name, image.snapshot))
        self._report(source, incarnation, transfer, durable)

    def _report(self, source: Node, incarnation: int, transfer: Transfer, ok: bool) -> None:
        if source.incarnation == incarnation:
            source.notify(lambda core: core.transferred(transfer.to, transfer.snapshot, ok))

    # --- running ---

    def step(self) -> bool:
        """Runs one event with all invariant checks. Returns False if no events are left."""
        self.events += 1
        try:
            more = self.schedule.step()
            if not self.events % FULL_CHECK_EVENTS:
                self.checker.full_check()
        except Violation:
            raise
        except Exception as problem:
            raise Violation(CORE_ASSERTION, f"{type(problem).__name__}: {problem}") from problem
        return more
