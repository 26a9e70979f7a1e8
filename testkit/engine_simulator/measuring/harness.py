"""The harness in which engines are measured. Every delay is fixed, and every message, byte and fsync is counted."""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from quorate.protocols.core import Effects, Message, NodeId, Transfer
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.workload import Operation, Outcome, Settle
from quorate.testkit.engine_simulator.world.application import RegisterMachine
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import Image, Machine
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.policy import PPM
from quorate.testkit.engine_simulator.world.schedule import MICROSECOND, MILLISECOND, SECOND
from quorate.testkit.engine_simulator.world.world import World

VALUE = b"v" * 100
KEYS = 1_000
"""The number of keys that writes cycle through, so that snapshots stay small however long the log is."""
BOOT_NS_MAX = 60 * SECOND
"""The time limit for the first election. The limit equals dozens of election timeouts, so an engine that has no leader by then
has a bug.
"""

MessageSize = Callable[[Message], int]
"""A function that returns the size of a message on the wire, in bytes."""


class MeasurementError(Exception):
    """An expected event did not happen in time. The engine either has a bug or requires manual intervention."""


@dataclass(frozen=True, slots=True)
class Latencies:
    """The network and disk latencies, in nanoseconds. They are the same for all engines."""

    message_ns: int = MILLISECOND
    fsync_ns: int = MILLISECOND
    bytes_per_s: int = 125_000_000
    """The bandwidth of each directed link, or 0 for unlimited. Frames queue behind earlier frames."""
    closes: bool = True
    """True if a crash closes the node's connections, so that peers are notified within 5 ms of the node's last message. If False, peers are
    never notified.
    """


COUNTABLE = Latencies(fsync_ns=10 * MICROSECOND, bytes_per_s=0)
"""The latencies for counting message delays and fsyncs. A message takes 100 times as long as an fsync, so both counts can be derived from a
request's total time.
"""


@dataclass(slots=True)
class Counts:
    """Running totals of messages, bytes and fsyncs."""

    messages: Counter[str] = field(default_factory=Counter)
    """The number of messages of each type."""
    bytes: int = 0
    fsyncs: int = 0

    @property
    def total(self) -> int:
        return self.messages.total()

    def copy(self) -> Counts:
        return Counts(self.messages.copy(), self.bytes, self.fsyncs)

    def since(self, before: Counts) -> Counts:
        return Counts(self.messages - before.messages, self.bytes - before.bytes, self.fsyncs - before.fsyncs)


class FixedLatencyNetwork(Network):
    """A network whose links all have the same latency and bandwidth and preserve order. Only cut links lose messages."""

    counts: Counts
    latencies: Latencies
    size: MessageSize
    free_ns: dict[tuple[NodeId, NodeId], int]
    """The time at which each link will have sent all queued frames."""

    def in_flight_ns(self, source: NodeId, destination: NodeId) -> int:
        """Returns the time until all frames that were sent on the link have arrived."""
        return max(self.free_ns.get((source, destination), 0) + self.latencies.message_ns - self._schedule.now, 0)

    def send(self, source: NodeId, destination: NodeId, message: Message) -> bool:
        size, latencies, pair, now = self.size(message), self.latencies, (source, destination), self._schedule.now
        self.counts.messages[type(message).__name__] += 1
        self.counts.bytes += size
        link = self.link(source, destination)
        if link.rule.cut:
            self.lost += 1
            return True
        ends_ns = max(now, self.free_ns.get(pair, 0))
        # With unlimited bandwidth, one nanosecond per frame preserves the order.
        ends_ns += size * SECOND // latencies.bytes_per_s if latencies.bytes_per_s else 1
        self.free_ns[pair] = ends_ns
        link.queued += 1
        self._schedule.after(ends_ns - now + latencies.message_ns, self._arrive, link, link.connection, source, destination, message)
        return True


class CountedDisk(SimulatedDisk):
    """A disk that counts the fsyncs that write data."""

    counts: Counts

    def _begin(self) -> None:
        self.counts.fsyncs += any(batch.writes for batch in self._queue)
        super()._begin()


ELECTION_NOTES = frozenset({"pre_vote", "asking", "looking"})
"""The `Note.kind` values with which a node reports an election attempt: "pre_vote" in Raft and KRaft, "asking" in Paxos, and "looking" in
ZAB.
"""


@dataclass(slots=True)
class ElectionHistory:
    """A record of the election attempts and elected leaders in a simulated run."""

    attempts: set[object] = field(default_factory=set)
    """The election attempts. An attempt is identified by a (node, time) pair. In ZAB, where all nodes in the LOOKING state vote together,
    it is identified by the election round number.
    """
    leaders: list[tuple[NodeId, int]] = field(default_factory=list)
    """The (node, term) of each leader, in the order in which they were elected."""


class RecordingNode(Node):
    """A node that records its role changes whenever its core produces effects."""

    election_history: ElectionHistory

    def execute(self, effects: Effects) -> None:
        election_history = self.election_history
        for note in effects.notes:
            if note.kind in ELECTION_NOTES:
                election_history.attempts.add(note.fields.get("round", (self.name, self.host.schedule.now)))
        if self.leads and (self.name, self.leads) not in election_history.leaders:
            election_history.leaders.append((self.name, self.leads))
        super().execute(effects)


@dataclass(slots=True)
class Request:
    """One operation on one node, with its timing and its outcome."""

    operation: Operation
    asked_ns: int
    ended_ns: int = -1
    outcome: Outcome | None = None
    leader: NodeId | None = None
    """The node to which the request was redirected."""
    disks: int = 0
    """The number of disks that held the write when it was acknowledged."""

    @property
    def done(self) -> bool:
        return self.outcome is Outcome.DONE

    @property
    def took_ns(self) -> int:
        return self.ended_ns - self.asked_ns


class Harness(World):
    """A simulated cluster for measurements, with nodes n1, n2 and so on. It has no faults except those that the caller injects."""

    network: FixedLatencyNetwork

    def __init__(
        self, engine: Engine, options: object, size: MessageSize, seed: int, *, nodes: int = 3, latencies: Latencies, compact_every: int = 0
    ) -> None:
        self.counts = Counts()
        self.latencies = latencies
        self._size = size
        self._writes = 0
        settings = Settings(nodes=nodes, hint_ppm=PPM if latencies.closes else 0, compact_every=compact_every)
        measured = replace(engine, options=lambda settings: options)
        super().__init__(
            measured, settings, seed, node_class=RecordingNode, disk_class=CountedDisk, machine=lambda: Machine(RegisterMachine())
        )
        self.election_history = ElectionHistory()
        for node in self.nodes.values():
            assert isinstance(node, RecordingNode) and isinstance(node.disk, CountedDisk), node
            node.election_history, node.disk.counts = self.election_history, self.counts

    def make_network(self) -> FixedLatencyNetwork:
        line = FixedLatencyNetwork(self.seed, self.schedule, self.deliver, self.settings.rule)
        line.counts, line.latencies, line.size, line.free_ns = self.counts, self.latencies, self._size, {}
        return line

    def _fsync_ns(self, name: NodeId) -> int:
        return self.latencies.fsync_ns

    def hint(self, name: NodeId, peer: NodeId) -> None:
        """Notifies a node that its connection to `peer` has closed.

        The notification is delayed until the frames in flight have arrived, so that the node receives no message from a dead leader after
        the notification.
        """
        self.schedule.after(self.network.in_flight_ns(peer, name), super().hint, name, peer)

    def transfer(self, source: Node, transfer: Transfer, image: Image) -> None:
        """Sends a whole snapshot over the link and counts it as one message. A real node splits snapshots into chunks, but the chunking is
        the same for all engines and does not affect the comparison.
        """
        size = sum(map(len, image.encode()))
        self.counts.messages["snapshot"] += 1
        self.counts.bytes += size
        latencies = self.latencies
        took = latencies.message_ns + (size * SECOND // latencies.bytes_per_s if latencies.bytes_per_s else 0)
        self.streaming += 1
        self.schedule.after(took, self._finish, source, source.incarnation, transfer, image, False)

    # --- running ---

    @property
    def now(self) -> int:
        return self.schedule.now

    def run(self, until: Callable[[], bool], within_ns: int, what: str) -> None:
        """Runs the simulation until a condition (`until`) is true. Raises `MeasurementError` if that takes longer than `within_ns`."""
        limit = self.now + within_ns
        while not until():
            if self.now > limit:
                raise MeasurementError(f"{self.engine.name}, seed {self.seed}: {what} took more than {within_ns / SECOND:g} s; {self}")
            self.step()

    def advance(self, ns: int) -> None:
        """Runs all events that are due in the next `ns` nanoseconds."""
        ends, over = self.now + ns, False

        def end() -> None:
            nonlocal over
            over = True

        self.schedule.after(ns, end)
        while not over:
            self.step()
        assert self.now == ends, self

    def settle(self) -> None:
        """Runs the simulation for one second, and then stops a quarter of a tick after the leader's next tick.

        If a measurement starts at that point and lasts a multiple of half a tick, it never ends between a heartbeat and its responses.
        """
        self.advance(SECOND)
        leader = self.leader()
        assert leader is not None, self
        self.advance(leader.clock.until_next_ns(self.now) + leader.clock.tick_ns // 4)

    def boot(self) -> Node:
        """Starts all nodes, and returns the leader once it is serving and all nodes have applied its log."""
        for node in self.nodes.values():
            self.start(node)
            self.run_clock(node)
        self.run(lambda: self.leader() is not None, BOOT_NS_MAX, "the first election")
        self.write_one()
        self.align(self.nodes.values(), BOOT_NS_MAX)
        leader = self.leader()
        assert leader is not None
        return leader

    def align(self, nodes: Iterable[Node], within_ns: int) -> None:
        """Runs until the given nodes have applied all committed entries."""
        waited = list(nodes)
        self.run(
            lambda: all(node.machine.applied >= self.checker.committed_log.end for node in waited),
            within_ns,
            f"the catch-up of {len(waited)} nodes",
        )

    def __repr__(self) -> str:
        return f"<Harness {' '.join(map(repr, self.nodes.values()))}>"

    # --- clients ---

    def command(self) -> bytes:
        self._writes += 1
        return b"w k%07d %b" % (self._writes % KEYS, VALUE)

    def submit(self, node: Node, kind: str = "write") -> Request:
        """Submits one request to a node."""
        return self.submit_many(node, 1, kind)[0]

    def submit_many(self, node: Node, count: int, kind: str = "write") -> list[Request]:
        """Submits `count` requests, which the node handles as a single batch."""
        made = []
        for _ in range(count):
            data = self.command() if kind == "write" else b"r k%07d" % (self._writes % KEYS)
            request = Request(Operation(kind, lambda *_: None, data), self.now)
            request.operation.settle = self._settler(request)
            request.operation.node = node.name
            made.append(request)
        node.requests.queued.extend(request.operation for request in made)
        node.turn()
        return made

    def _settler(self, request: Request) -> Settle:
        def settle(operation: Operation, outcome: Outcome, leader: NodeId | None) -> None:
            request.ended_ns, request.outcome, request.leader = self.now, outcome, leader
            if operation.kind == "write" and outcome is Outcome.DONE:
                request.disks = sum(holds(node, operation) for node in self.nodes.values())

        return settle

    def write_one(self, retry_ns: int = MILLISECOND, within_ns: int = BOOT_NS_MAX) -> Request:
        """Sends a write to the leader, retrying until it succeeds, and returns the successful request."""
        limit = self.now + within_ns
        while self.now <= limit:
            leader = self.leader()
            if leader is None:
                self.advance(retry_ns)
                continue
            request = self.submit(leader)
            while request.outcome is None and self.leader() is leader and self.now <= limit:
                self.step()
            if request.done:
                return request
            self.advance(retry_ns)
        raise MeasurementError(f"{self.engine.name}, seed {self.seed}: no write was served within {within_ns / SECOND:g} s; {self}")


def holds(node: Node, operation: Operation) -> bool:
    """Returns whether the write would survive a power failure on this node."""
    entry = node.disk.durable.entries.get(operation.index)
    return entry is not None and entry.origin == operation.token
