"""The definitions of the table's rows (key, description, unit and precision), and the results of a run."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum

from quorate.testkit.comparison.measurements import Cell, Measurement
from quorate.testkit.engine_simulator.measuring.agreement import PARTITION_NS
from quorate.testkit.engine_simulator.measuring.catchup import LAG
from quorate.testkit.engine_simulator.measuring.commits import IN_FLIGHT
from quorate.testkit.engine_simulator.measuring.loops import WRITERS
from quorate.testkit.engine_simulator.measuring.partitions import SHAPES
from quorate.testkit.engine_simulator.measuring.textbook import TEXTBOOK_RAFT
from quorate.testkit.engine_simulator.world.schedule import SECOND

PAXOS = "paxos"
"""The column for single-decree Paxos, which has no log and is not an engine."""
TEXTBOOK = TEXTBOOK_RAFT.name
"""The column for textbook Raft, which runs only in the simulator."""
REFERENCES = (TEXTBOOK, PAXOS)
CRASHES = {
    "closed.3": "3 nodes, connections closed",
    "silent.3": "3 nodes, silent failure",
    "closed.5": "5 nodes, connections closed",
    "silent.5": "5 nodes, silent failure",
}
"""The leader crash cases. A key consists of the kind of failure ("closed" or "silent") and the number of nodes."""
LEADER_ISOLATED = SHAPES[0]
"""The partition that isolates the leader. If the leader acknowledged a write during this partition, no other node would have that write on
disk.
"""
LAGS = (0, 1_000, 100_000)
LAG_NODES = (3, 5)
TEXTBOOK_LAG_MAX = 1_000
"""The largest follower lag, in entries, at which textbook Raft is measured. Textbook Raft backtracks one entry per round trip, so a lag of
100,000 would take minutes.
"""
CLUSTER_SIZES = (3, 5, 9, 25)
"""The cluster sizes for the comparison of election algorithms."""
SPLIT_BRAIN_NODES = 5
"""The cluster size for the split-brain measurement."""


@dataclass(frozen=True, slots=True)
class ComparisonRow:
    """One row of the table."""

    key: str
    words: str
    unit: str = ""
    digits: int = 0
    spread: bool = False
    """True if the value varies with the seed. The table then shows the 95th percentile next to the median."""
    worst: bool = False
    """True if the table shows the largest sample next to the median."""
    drawn: bool = False
    """True if the HTML report shows the row as a bar chart."""


@dataclass(frozen=True, slots=True)
class Section:
    """A titled group of rows."""

    title: str
    about: str
    rows: tuple[ComparisonRow, ...]


def shape_key(name: str) -> str:
    return name.replace(", ", " ").replace(" ", "-")


WRITE = Section(
    "Writes",
    "A single write in an otherwise idle 3-node cluster. Values are the median of 41 writes, which excludes heartbeats, and "
    f"byte counts include framing. {TEXTBOOK} is Raft with AppendEntries for everything, whereas Quorate's Raft has separate "
    "messages for heartbeats and commit notices.",
    (
        ComparisonRow("write.messages", "messages for a single write"),
        ComparisonRow("write.kinds", "message types"),
        ComparisonRow("write.bytes", "bytes for a single write", "B"),
        ComparisonRow("write.fsyncs", "fsyncs on all nodes"),
        ComparisonRow("write.delays", "message delays from proposal to commit, at the leader"),
        ComparisonRow("write.fsyncs_before", "fsyncs on the critical path"),
        ComparisonRow("write.delays.other", "message delays, proposed at another node"),
        ComparisonRow("write.other", "a proposal at another node is handled by"),
        ComparisonRow("both.delays", "message delays for the later of two concurrent proposals"),
        ComparisonRow("both.messages", "messages for both proposals"),
        ComparisonRow("both.fsyncs", "fsyncs for both proposals"),
        ComparisonRow("everywhere.rate", f"writes per second from {WRITERS} clients on all nodes (1 ms per message and fsync)", "/s"),
        ComparisonRow("everywhere.p99", "p99 latency of those writes", "ms", 1),
        *(ComparisonRow(f"batch.messages.{count}", f"messages per write, {count} in flight", "", 3) for count in IN_FLIGHT[1:]),
        *(ComparisonRow(f"batch.bytes.{count}", f"bytes per write, {count} in flight", "B", 1) for count in IN_FLIGHT[1:]),
        *(ComparisonRow(f"batch.fsyncs.{count}", f"fsyncs per write, {count} in flight", "", 3) for count in IN_FLIGHT[1:]),
    ),
)
IDLE = Section(
    "Idle cluster",
    "The traffic of 3 nodes without clients.",
    (
        ComparisonRow("idle.messages", "messages per second", "/s", 1),
        ComparisonRow("idle.bytes", "bytes per second", "B/s"),
        ComparisonRow("idle.kinds", "message types"),
    ),
)
READS = Section(
    "Reads",
    "The cost of linearizable reads and lease reads. A local read is free on every engine, but it may return stale data.",
    (
        ComparisonRow("read.promise", "a linearizable read is confirmed by"),
        ComparisonRow("read.delays", "message delays, read at the leader"),
        ComparisonRow("read.messages", "messages"),
        ComparisonRow("read.delays.other", "message delays, read at another node"),
        ComparisonRow("read.messages.other", "messages"),
        ComparisonRow("read.fsyncs", "fsyncs"),
        ComparisonRow("read.beside", "fsyncs that a read waits for right after a write"),
        ComparisonRow("lease.messages", "messages for a lease read at the leader"),
        ComparisonRow("lease.bound", "lease duration, during which clock drift must be bounded", "ms"),
    ),
)
ELECTION = Section(
    "Election after a leader crash",
    "One crash per seed, at a random time. A message and an fsync each take 1 ms, and a client sends a write to the current "
    "leader every millisecond. Each candidacy counts as one attempt, as does each ZAB round, in which all nodes vote together.",
    tuple(
        row
        for case, words in CRASHES.items()
        for row in (
            ComparisonRow(f"election.{case}.ms", f"{words}: time to elect a leader", "ms", 0, True),
            ComparisonRow(f"election.{case}.served", f"{words}: time to the first write", "ms", 0, True),
            ComparisonRow(f"election.{case}.messages", f"{words}: messages to elect a leader", "", 0, True),
            ComparisonRow(f"election.{case}.attempts", f"{words}: election attempts", "", 0, True),
        )
    ),
)
LAGGING = Section(
    "First write with a lagging follower",
    "The leader crashes just as a follower comes back after missing the given number of 100-byte writes. Links carry 1 Gbit/s. "
    f"A quorum needs that follower with 3 nodes, but not with 5. {TEXTBOOK} backtracks one entry per round trip, whereas "
    "Quorate's Raft uses conflict hints.",
    tuple(
        row
        for nodes in LAG_NODES
        for lag in LAGS
        for row in (
            ComparisonRow(f"lag.{nodes}.{lag}.served", f"{nodes} nodes, {lag:,} behind: election to first write", "ms", 1, True),
            ComparisonRow(f"lag.{nodes}.{lag}.aligned", f"{nodes} nodes, {lag:,} behind: election to follower caught up", "ms", 1, True),
        )
    ),
)
CATCH_UP = Section(
    "Catch-up",
    f"A follower was down for {LAG:,} writes. The measurement runs from its restart until it has applied all of those writes.",
    tuple(
        row
        for way, words in (("log", "from the log"), ("snapshot", "from a snapshot"))
        for row in (
            ComparisonRow(f"catch.{way}.ms", f"{words}: time", "ms", 0, True),
            ComparisonRow(f"catch.{way}.messages", f"{words}: messages", "", 0, True),
            ComparisonRow(f"catch.{way}.kib", f"{words}: data sent", "KiB", 0, True),
        )
    ),
)
PARTITIONS = Section(
    "Partitions",
    "Links stay cut for 20 s, or twenty election timeouts. Every 50 ms, a client that can reach all nodes sends a write to "
    "each node that claims to be the leader.",
    (
        ComparisonRow("cut.disks", f"{LEADER_ISOLATED.name}: minimum disks holding an acknowledged write"),
        *(
            row
            for shape in SHAPES
            for row in (
                ComparisonRow(f"cut.{shape_key(shape.name)}.available", f"{shape.name} ({shape.nodes} nodes): availability", "%", 0),
                ComparisonRow(f"cut.{shape_key(shape.name)}.gap", f"{shape.name}: longest gap", "ms", 0),
                ComparisonRow(f"cut.{shape_key(shape.name)}.changes", f"{shape.name}: leader changes", "", 0),
                ComparisonRow(f"cut.{shape_key(shape.name)}.leader", f"{shape.name}: final leader"),
            )
        ),
    ),
)


def _live_rows(section: str, operations: str, each: str) -> tuple[ComparisonRow, ...]:
    """Returns the table rows for measurements on live nodes. `operations` and `each` are the plural and singular names of the operation."""
    return (
        *(ComparisonRow(f"{section}.rate.{count}", f"{operations} per second, {count} in flight", "/s") for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.ratio.{count}", f"throughput relative to Raft, {count} in flight", "x", 2) for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.p50.{count}", f"p50 latency, {count} in flight", "ms", 2) for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.p99.{count}", f"p99 latency, {count} in flight", "ms", 2) for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.messages.{count}", f"peer messages per {each}, {count} in flight", "", 2) for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.bytes.{count}", f"peer bytes per {each}, {count} in flight", "B") for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.fsyncs.{count}", f"fsyncs per {each} (all nodes), {count} in flight", "", 3) for count in IN_FLIGHT),
        *(ComparisonRow(f"{section}.log.{count}", f"bytes logged per {each} (all nodes), {count} in flight", "B") for count in IN_FLIGHT),
        ComparisonRow(f"{section}.gap", f"kill -9 of the leader under load: longest gap between {operations}", "ms"),
    )


LIVE = Section(
    "Live nodes",
    "Three processes per engine on this machine, with default settings and one client process. The engines take turns in each "
    "round, so that background load affects them all.",
    _live_rows("live", "writes", "write"),
)
WORKLOAD = Section(
    "Live nodes under a service workload",
    "The same setup as for live nodes, with the workload's settings. The clients also record a history, which adds overhead.",
    _live_rows("workload", "operations", "operation"),
)
SECTIONS = (WRITE, IDLE, READS, ELECTION, LAGGING, CATCH_UP, PARTITIONS, LIVE, WORKLOAD)
FAILOVER = Section(
    "Leader failover",
    "The leader's process crashes at a random time, and its peers detect the crash within 5 ms. Failover ends when all other "
    "nodes follow the same new leader. A message and an fsync each take 1 ms. The engines wait for the old leader's lease to "
    "expire, and bully waits for a response to time out.",
    (
        *(ComparisonRow(f"succession.ms.{nodes}", f"{nodes} nodes: time until all agree", "ms", 0, worst=True) for nodes in CLUSTER_SIZES),
        *(
            ComparisonRow(f"succession.messages.{nodes}", f"{nodes} nodes: messages until all agree", "", 0, worst=True)
            for nodes in CLUSTER_SIZES
        ),
    ),
)
SPLIT_BRAIN = Section(
    "Split brain",
    f"In a cluster of {SPLIT_BRAIN_NODES} nodes, the leader and one other node are cut off from the rest for {PARTITION_NS // SECOND} s.",
    (
        ComparisonRow("rivalry.ms", "time with more than one leader", "ms", 0, worst=True),
        ComparisonRow("rivalry.any", "two leaders at once"),
        ComparisonRow("rivalry.in_one_epoch", "two indistinguishable leaders in the same epoch"),
    ),
)
ELECTIONS = (FAILOVER, SPLIT_BRAIN)
"""The sections that `quorate compare --elections` measures."""


class Verdict(Enum):
    CONFIRMED = "confirmed"
    REFUTED = "refuted"
    NOT_DECIDED = "not decided"


@dataclass(frozen=True, slots=True)
class Claim:
    """A claim about the engines, with its verdict under one set of conditions."""

    note: str
    """The general statement of the claim."""
    case: str
    verdict: Verdict
    evidence: str


@dataclass(slots=True)
class Results:
    """The measurements of a run, and the reasons for any that are missing."""

    engines: tuple[str, ...]
    cells: dict[str, dict[str, Cell]] = field(default_factory=dict)
    """The cells, by row key and then by engine."""
    missing: list[tuple[str, str]] = field(default_factory=list)
    """The (description, reason) of each missing measurement."""
    facts: dict[str, str] = field(default_factory=dict)
    """The environment of the run: machine, versions and options."""
    about: tuple[Section, ...] = SECTIONS
    """The sections that this run is meant to measure."""
    judges: tuple[Callable[[Results], Iterator[Claim]], ...] = ()
    """Functions that evaluate the claims specific to this run's sections."""

    def put(self, key: str, engine: str, cell: Cell) -> None:
        self.cells.setdefault(key, {})[engine] = cell

    def get(self, key: str, engine: str) -> Cell | None:
        return self.cells.get(key, {}).get(engine)

    def measurement(self, key: str, engine: str) -> Measurement | None:
        """Returns the measurement in a cell, or None if the cell is empty or holds text."""
        cell = self.get(key, engine)
        return cell if isinstance(cell, Measurement) else None

    def columns(self, rows: Iterable[ComparisonRow] | None = None) -> tuple[str, ...]:
        """Returns the engines, followed by the REFERENCES that were measured. If `rows` is given, only those rows are considered."""
        keys = list(self.cells) if rows is None else [row.key for row in rows]
        return (*self.engines, *(name for name in REFERENCES if any(name in self.cells.get(key, {}) for key in keys)))

    def sections(self) -> Iterator[tuple[Section, list[ComparisonRow]]]:
        """Yields each section that has measurements, with its measured rows."""
        for section in self.about:
            rows = [row for row in section.rows if self.cells.get(row.key)]
            if rows:
                yield section, rows
