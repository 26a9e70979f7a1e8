"""The rows of the table, each with its key, description, unit and digits, and the results of a run."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum

from quorate.testkit.comparison.measurements import Cell, Measurement
from quorate.testkit.engine_simulator.measuring.agreement import PARTED_NS
from quorate.testkit.engine_simulator.measuring.catching import LAG
from quorate.testkit.engine_simulator.measuring.commits import IN_FLIGHT
from quorate.testkit.engine_simulator.measuring.loops import WRITERS
from quorate.testkit.engine_simulator.measuring.partitions import SHAPES
from quorate.testkit.engine_simulator.measuring.textbook import TEXTBOOK_RAFT
from quorate.testkit.engine_simulator.world.schedule import SECOND

PAXOS = "paxos"
"""The column of single-decree Paxos, which has no log and is no engine."""
TEXTBOOK = TEXTBOOK_RAFT.name
"""The column of textbook Raft, which no node runs."""
REFERENCES = (TEXTBOOK, PAXOS)
CRASHES = {
    "closed.3": "3 nodes, connections close",
    "silent.3": "3 nodes, silence",
    "closed.5": "5 nodes, connections close",
    "silent.5": "5 nodes, silence",
}
"""How a leader dies, in how large a cluster: (closed or silent).(nodes)."""
ALONE = SHAPES[0]
"""The partition that cuts off the leader, so that what it acknowledges would be on its own disk only."""
LAGS = (0, 1_000, 100_000)
LAG_NODES = (3, 5)
TEXTBOOK_LAG_MAX = 1_000
"""Textbook Raft goes back by one entry a round trip: 100,000 would take it minutes."""
ELECTORATES = (3, 5, 9, 25)
"""Of how many nodes a leader dies, where election algorithms are compared."""
PARTED = 5
"""Of how many nodes some are cut off there."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the table."""

    key: str
    words: str
    unit: str = ""
    digits: int = 0
    spread: bool = False
    """It varies with the seed: the table shows the 95th percentile beside the median."""
    worst: bool = False
    """It shows the greatest sample there."""
    drawn: bool = False
    """The page has bars of it beside the table."""


@dataclass(frozen=True, slots=True)
class Section:
    """Rows under one title."""

    title: str
    about: str
    rows: tuple[Row, ...]


def shape_key(name: str) -> str:
    return name.replace(", ", " ").replace(" ", "-")


WRITE = Section(
    "A write",
    "alone in a cluster of 3 nodes: the median of 41 writes, so that heartbeats in between do not count; bytes are whole frames; "
    f"{TEXTBOOK} is Raft with AppendEntries for everything, where ours has messages of its own for heartbeats and commit notices",
    (
        Row("write.messages", "messages of a lone write"),
        Row("write.kinds", "which are"),
        Row("write.bytes", "their bytes", "B"),
        Row("write.fsyncs", "fsyncs, all nodes together"),
        Row("write.delays", "message delays from propose to commit, at the leader"),
        Row("write.fsyncs_before", "fsyncs in that path"),
        Row("write.delays.other", "message delays, proposed at another node"),
        Row("write.other", "by way of"),
        Row("both.delays", "message delays, two proposed at once at two nodes, the later one"),
        Row("both.messages", "messages of both"),
        Row("both.fsyncs", "fsyncs of both"),
        Row("everywhere.rate", f"writes a second with proposers at all nodes: {WRITERS} loops, 1 ms a message, 1 ms an fsync", "/s"),
        Row("everywhere.p99", "their 99th percentile", "ms", 1),
        *(Row(f"batch.messages.{count}", f"messages a write, {count} in flight", "", 3) for count in IN_FLIGHT[1:]),
        *(Row(f"batch.bytes.{count}", f"bytes a write, {count} in flight", "B", 1) for count in IN_FLIGHT[1:]),
        *(Row(f"batch.fsyncs.{count}", f"fsyncs a write, {count} in flight", "", 3) for count in IN_FLIGHT[1:]),
    ),
)
IDLE = Section(
    "An idle cluster",
    "3 nodes, no clients",
    (Row("idle.messages", "messages a second", "/s", 1), Row("idle.bytes", "bytes a second", "B/s"), Row("idle.kinds", "which are")),
)
READS = Section(
    "Reads",
    "what is promised on reads, and what that costs; a local read costs nothing on any engine and promises no more than some past state",
    (
        Row("read.promise", "a linearizable read rests on"),
        Row("read.delays", "message delays, asked at the leader"),
        Row("read.messages", "messages"),
        Row("read.delays.other", "message delays, asked at another node"),
        Row("read.messages.other", "messages"),
        Row("read.fsyncs", "fsyncs"),
        Row("read.beside", "fsyncs that a read waits for right after a write"),
        Row("lease.messages", "messages of a lease read at the leader"),
        Row("lease.bound", "which relies on clocks within this lease", "ms"),
    ),
)
ELECTION = Section(
    "Election after a crash of the leader",
    "one crash for each seed, at a random moment; a message takes 1 ms, an fsync 1 ms; a client asks whoever leads, every ms; votes are "
    "asked for by each candidate anew, but once for a round of ZAB, in which all vote together",
    tuple(
        row
        for case, words in CRASHES.items()
        for row in (
            Row(f"election.{case}.ms", f"{words}: until somebody leads", "ms", 0, True),
            Row(f"election.{case}.served", f"{words}: until the first write is served", "ms", 0, True),
            Row(f"election.{case}.messages", f"{words}: messages until somebody leads", "", 0, True),
            Row(f"election.{case}.attempts", f"{words}: times that votes were asked for", "", 0, True),
        )
    ),
)
LAGGING = Section(
    "First write with a follower that lags",
    "the leader dies when a follower comes back that missed so many writes of 100 bytes; links carry 1 Gbit/s; with 3 nodes a quorum needs "
    f"that follower, with 5 it does not; {TEXTBOOK} goes back by one entry a round trip, where our Raft has conflict hints",
    tuple(
        row
        for nodes in LAG_NODES
        for lag in LAGS
        for row in (
            Row(f"lag.{nodes}.{lag}.served", f"{nodes} nodes, {lag:,} behind: new leader to first write", "ms", 1, True),
            Row(f"lag.{nodes}.{lag}.aligned", f"{nodes} nodes, {lag:,} behind: new leader to follower aligned", "ms", 1, True),
        )
    ),
)
CATCHING = Section(
    "Catch-up",
    f"a follower was down for {LAG:,} writes; from its start until it has applied all",
    tuple(
        row
        for way, words in (("log", "by the log"), ("snapshot", "by a snapshot"))
        for row in (
            Row(f"catch.{way}.ms", f"{words}: time", "ms", 0, True),
            Row(f"catch.{way}.messages", f"{words}: messages", "", 0, True),
            Row(f"catch.{way}.kib", f"{words}: sent", "KiB", 0, True),
        )
    ),
)
PARTITIONS = Section(
    "Partitions",
    "links stay cut for 20 s, twenty election timeouts; a client that sees all nodes writes at whoever claims to lead, every 50 ms",
    (
        Row("cut.disks", f"{ALONE.name}: disks that hold a write when it is acknowledged, at least"),
        *(
            row
            for shape in SHAPES
            for row in (
                Row(f"cut.{shape_key(shape.name)}.available", f"{shape.name} ({shape.nodes} nodes): available", "%", 0),
                Row(f"cut.{shape_key(shape.name)}.gap", f"{shape.name}: longest gap", "ms", 0),
                Row(f"cut.{shape_key(shape.name)}.changes", f"{shape.name}: leader changes", "", 0),
                Row(f"cut.{shape_key(shape.name)}.leader", f"{shape.name}: leads at the end"),
            )
        ),
    ),
)


def _live_rows(section: str, operations: str, each: str) -> tuple[Row, ...]:
    """The figures of live nodes, whatever the operations are."""
    return (
        *(Row(f"{section}.rate.{count}", f"{operations} a second, {count} in flight", "/s") for count in IN_FLIGHT),
        *(Row(f"{section}.ratio.{count}", f"part of Raft's, {count} in flight", "x", 2) for count in IN_FLIGHT),
        *(Row(f"{section}.p50.{count}", f"p50 latency, {count} in flight", "ms", 2) for count in IN_FLIGHT),
        *(Row(f"{section}.p99.{count}", f"p99 latency, {count} in flight", "ms", 2) for count in IN_FLIGHT),
        *(Row(f"{section}.messages.{count}", f"messages between nodes {each}, {count} in flight", "", 2) for count in IN_FLIGHT),
        *(Row(f"{section}.bytes.{count}", f"bytes between nodes {each}, {count} in flight", "B") for count in IN_FLIGHT),
        *(Row(f"{section}.fsyncs.{count}", f"fsyncs {each} (all nodes), {count} in flight", "", 3) for count in IN_FLIGHT),
        *(Row(f"{section}.log.{count}", f"bytes logged {each} (all nodes), {count} in flight", "B") for count in IN_FLIGHT),
        Row(f"{section}.gap", f"kill -9 of the leader under load: longest time without {each}", "ms"),
    )


LIVE = Section(
    "Live nodes",
    "3 processes an engine on this machine, default settings, one client process; rounds in turn, so that a busy moment meets every engine",
    _live_rows("live", "writes", "a write"),
)
WORKLOAD = Section(
    "Live nodes under the workload of a service",
    "as other live nodes, with the settings of the workload; its clients also record a history, which takes time",
    _live_rows("workload", "operations", "an operation"),
)
SECTIONS = (WRITE, IDLE, READS, ELECTION, LAGGING, CATCHING, PARTITIONS, LIVE, WORKLOAD)
SUCCESSION = Section(
    "The next leader",
    "the leader's process dies at a random moment, which its peers notice within 5 ms; until all others follow the same new leader; "
    "a message takes 1 ms, an fsync 1 ms; engines wait until the old leader's lease has run out, bully for an answer that does not come",
    (
        *(Row(f"succession.ms.{nodes}", f"{nodes} nodes: until all agree", "ms", 0, worst=True) for nodes in ELECTORATES),
        *(Row(f"succession.messages.{nodes}", f"{nodes} nodes: messages until then", "", 0, worst=True) for nodes in ELECTORATES),
    ),
)
RIVALRY = Section(
    "Two leaders at once",
    f"{PARTED} nodes; the leader and one other are cut off from the rest for {PARTED_NS // SECOND} s",
    (
        Row("rivalry.ms", "more than one node leads for", "ms", 0, worst=True),
        Row("rivalry.any", "two leaders at once"),
        Row("rivalry.in_one_epoch", "two leaders of one epoch, so that nothing tells them apart"),
    ),
)
ELECTIONS = (SUCCESSION, RIVALRY)
"""What `quorate compare --elections` measures."""


class Verdict(Enum):
    CONFIRMED = "confirmed"
    REFUTED = "refuted"
    NOT_DECIDED = "not decided"


@dataclass(frozen=True, slots=True)
class Claim:
    """One claim under one condition, with its verdict."""

    note: str
    """The claim in general."""
    case: str
    verdict: Verdict
    evidence: str


@dataclass(slots=True)
class Results:
    """All that was measured, and why the rest was not."""

    engines: tuple[str, ...]
    cells: dict[str, dict[str, Cell]] = field(default_factory=dict)
    """By row, then by engine."""
    missing: list[tuple[str, str]] = field(default_factory=list)
    """(what, why)."""
    facts: dict[str, str] = field(default_factory=dict)
    """Machine, versions, options."""
    about: tuple[Section, ...] = SECTIONS
    """What this run is to measure."""
    judges: tuple[Callable[["Results"], Iterator[Claim]], ...] = ()
    """Of claims about what is measured here alone."""

    def put(self, key: str, engine: str, cell: Cell) -> None:
        self.cells.setdefault(key, {})[engine] = cell

    def get(self, key: str, engine: str) -> Cell | None:
        return self.cells.get(key, {}).get(engine)

    def measurement(self, key: str, engine: str) -> Measurement | None:
        """None if nothing was measured there, or if the cell has words only."""
        cell = self.get(key, engine)
        return cell if isinstance(cell, Measurement) else None

    def columns(self, rows: Iterable[Row] | None = None) -> tuple[str, ...]:
        """The engines, then those of REFERENCES that were measured, in any of `rows` if these are given."""
        keys = list(self.cells) if rows is None else [row.key for row in rows]
        return (*self.engines, *(name for name in REFERENCES if any(name in self.cells.get(key, {}) for key in keys)))

    def sections(self) -> Iterator[tuple[Section, list[Row]]]:
        """The sections with any measurement, each with the rows that have one."""
        for section in self.about:
            rows = [row for row in section.rows if self.cells.get(row.key)]
            if rows:
                yield section, rows
