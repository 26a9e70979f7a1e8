"""Performance claims about the engines, and the rules by which the measurements of a run confirm or refute them.

Most claims have the form "A is lower than B". Such a claim is confirmed if A's entire confidence interval lies below B's. It is refuted if
A's interval lies entirely above B's, or if both intervals are the same single value. Otherwise it is not decided.

Measurements are rounded to the precision of the table before they are compared. If a claim could not be measured, the report says why.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from quorate.protocols.shared.quorum import majority
from quorate.testkit.comparison.measurements import SAMPLES_MIN, Measurement, counted, exact, format_measurement, number
from quorate.testkit.comparison.results import (
    CRASHES,
    LAG_NODES,
    LAGS,
    LEADER_ISOLATED,
    PAXOS,
    TEXTBOOK,
    TEXTBOOK_LAG_MAX,
    Claim,
    Results,
    Verdict,
    shape_key,
)
from quorate.testkit.engine_simulator.measuring.partitions import NOBODY, SHAPES

COMPARED_WITH_RAFT = ("zab", "kraft", "multipaxos")
RATIO_TARGET = 0.8
"""The target throughput of each engine, as a fraction of Raft's."""
HIGH_LOADS = (64, 256)


@dataclass(frozen=True, slots=True)
class Comparison:
    """A claim that one engine (`lower`) has a lower value than another engine (`higher`) for some measurement.

    `key` identifies the measurement's table row, and `case` describes the conditions.
    """

    note: str
    case: str
    key: str
    lower: str
    higher: str
    unit: str
    what: str
    """A description of the measured quantity, for the evidence text."""
    digits: int = 0


def below(lower: Measurement, higher: Measurement) -> Verdict:
    """Returns the verdict on the claim that the first measurement (`lower`) is less than the second (`higher`)."""
    if any(not each.exact and len(each.samples) < SAMPLES_MIN for each in (lower, higher)):
        return Verdict.NOT_DECIDED
    (lower_least, lower_most), (higher_least, higher_most) = lower.interval, higher.interval
    if lower_most < higher_least:
        return Verdict.CONFIRMED
    if lower_least > higher_most or lower_least == lower_most == higher_least == higher_most:
        return Verdict.REFUTED
    return Verdict.NOT_DECIDED


ELECTS_FASTER = "Raft's first-come, first-served voting with randomized timeouts elects a leader faster than ZAB"
FEWER_VOTES = "Raft's first-come, first-served voting takes fewer messages than ZAB's priority voting, which rebroadcasts votes"
ONE_ELECTION_ROUND = "Priority voting takes one round, while first-come, first-served voting may take several"
SERVES_FIRST = "Raft serves its first write sooner than ZAB, which aligns its followers' logs before it serves"
ALIGNS_FIRST = "ZAB's log alignment brings a lagging follower up to date sooner than Raft's log repair"
CHEAPER_WRITES = "A write costs less with AppendEntries for everything (textbook Raft) than with separate commit notices"
CHEAPER_IDLE = "An idle cluster sends less with AppendEntries as heartbeats (textbook Raft) than with separate heartbeat messages"
NEVER_WAITS = "Separate heartbeats (Quorate's Raft) do not wait for the disk, while AppendEntries and the reads that depend on it do"
PROMISE_ONCE = "Multi-Paxos runs phase 1 once for many values, while basic Paxos runs both phases for each value"
SHORTER_PATH = "Fast Paxos commits in fewer message delays, because any node sends its proposals directly to the acceptors"
STAYS_AVAILABLE = "The cluster stays available in a partition in which some node can still reach a majority"
MAJORITY = "In any partition, a write is acknowledged only after it is durable on a majority"
PULL_COSTS = "Pull replication (KRaft) takes more messages per write than push replication (Raft)"


def comparisons() -> Iterator[Comparison]:
    """Yields all comparisons in the order in which the report lists them."""
    for case, words in CRASHES.items():
        yield Comparison(ELECTS_FASTER, words, f"election.{case}.ms", "raft", "zab", "ms", "from the crash until a leader is elected")
    for case, words in CRASHES.items():
        yield Comparison(FEWER_VOTES, words, f"election.{case}.messages", "raft", "zab", "messages", "until a leader is elected")
    for nodes in LAG_NODES:
        for lag in LAGS:
            needed = "needed for a quorum" if nodes == LAG_NODES[0] else "not needed for a quorum"
            behind = f"{nodes} nodes, " + (f"a follower {lag:,} writes behind, {needed}" if lag else "no lagging follower")
            yield Comparison(
                SERVES_FIRST, behind, f"lag.{nodes}.{lag}.served", "raft", "zab", "ms", "from the election to the first write", 1
            )
    for nodes in LAG_NODES:
        for lag in LAGS[1:]:
            behind = f"{nodes} nodes, {lag:,} writes behind"
            key, what = f"lag.{nodes}.{lag}.aligned", "from the election until the follower has caught up"
            yield Comparison(ALIGNS_FIRST, f"{behind}, compared with conflict hints", key, "zab", "raft", "ms", what, 1)
            if lag <= TEXTBOOK_LAG_MAX:
                yield Comparison(
                    ALIGNS_FIRST, f"{behind}, compared with backtracking one entry at a time", key, "zab", TEXTBOOK, "ms", what, 1
                )
    for other, against in (("zab", "compared with ZAB's COMMIT"), ("raft", "compared with the Commit of Quorate's Raft")):
        yield Comparison(
            CHEAPER_WRITES, f"messages for a single write, {against}", "write.messages", TEXTBOOK, other, "messages", "per write"
        )
        yield Comparison(CHEAPER_WRITES, f"bytes for a single write, {against}", "write.bytes", TEXTBOOK, other, "bytes", "per write")
        yield Comparison(
            CHEAPER_WRITES, f"messages, 64 in flight, {against}", "batch.messages.64", TEXTBOOK, other, "messages", "per write", 3
        )
    for other, against in (("zab", "compared with ZAB's PING"), ("raft", "compared with the Heartbeat of Quorate's Raft")):
        yield Comparison(CHEAPER_IDLE, f"messages, {against}", "idle.messages", TEXTBOOK, other, "messages", "per second", 1)
        yield Comparison(CHEAPER_IDLE, f"bytes, {against}", "idle.bytes", TEXTBOOK, other, "bytes", "per second")
    yield Comparison(NEVER_WAITS, "a read right after a write", "read.beside", "raft", TEXTBOOK, "fsyncs", "before the response")
    yield Comparison(PULL_COSTS, "messages for a single write", "write.messages", "raft", "kraft", "messages", "per write")
    yield Comparison(PULL_COSTS, "messages, 64 in flight", "batch.messages.64", "raft", "kraft", "messages", "per write", 3)
    for key, what in (("write.messages", "messages"), ("write.delays", "message delays"), ("write.fsyncs", "fsyncs")):
        yield Comparison(PROMISE_ONCE, what, key, "multipaxos", PAXOS, what, "per value")
    yield Comparison(SHORTER_PATH, "proposed at the leader", "write.delays", "fastpaxos", "raft", "message delays", "to commit")
    yield Comparison(SHORTER_PATH, "proposed at another node", "write.delays.other", "fastpaxos", "raft", "message delays", "to commit")
    yield Comparison(
        SHORTER_PATH, "two concurrent proposals at different nodes", "both.delays", "fastpaxos", "raft", "message delays", "to commit both"
    )


def _compare(results: Results, comparison: Comparison) -> Claim | None:
    lower, higher = (results.measurement(comparison.key, name) for name in (comparison.lower, comparison.higher))
    if lower is None or higher is None:
        return None
    evidence = [
        f"{name} {format_measurement(figure, comparison.unit, comparison.digits)}"
        for name, figure in ((comparison.lower, lower), (comparison.higher, higher))
    ]
    seeds = " and ".join(dict.fromkeys(counted(figure.samples, "seed") for figure in (lower, higher) if not figure.exact))
    verdict = below(lower.rounded(comparison.digits), higher.rounded(comparison.digits))
    return Claim(comparison.note, comparison.case, verdict, f"{', '.join(evidence)} {comparison.what}; {seeds}".removesuffix("; "))


def _attempts(results: Results) -> Iterator[Claim]:
    """Yields the verdicts on the number of election attempts.

    One example is enough to prove that an election can need several attempts. Finding no example proves nothing, so the evidence states how
    many seeds were run.
    """
    for case, words in CRASHES.items():
        first, priority = (results.measurement(f"election.{case}.attempts", name) for name in ("raft", "zab"))
        if first is None or priority is None:
            continue
        several, again = (sum(attempts > 1 for attempts in figure.samples) for figure in (first, priority))
        verdict = Verdict.REFUTED if again and again >= several else Verdict.CONFIRMED if several and not again else Verdict.NOT_DECIDED
        seeds = counted(first.samples, "seed")
        yield Claim(
            ONE_ELECTION_ROUND, words, verdict, f"the election took more than one attempt in {several} (raft) and {again} (zab) of {seeds}"
        )


def _availability(results: Results) -> Iterator[Claim]:
    """Yields the verdicts on availability. Every measured partition leaves at least one node connected to a majority, so progress is
    possible.
    """
    for engine in results.engines:
        shapes = {shape.name: cell for shape in SHAPES if (cell := results.get(f"cut.{shape_key(shape.name)}.leader", engine)) is not None}
        if shapes:
            stopped = [name for name, leader in shapes.items() if NOBODY in str(leader)]
            evidence = f"writes stopped in: {'; '.join(stopped)}" if stopped else f"available in all {len(shapes)} partition shapes"
            yield Claim(STAYS_AVAILABLE, engine, Verdict.REFUTED if stopped else Verdict.CONFIRMED, evidence)


def _majority(results: Results) -> Iterator[Claim]:
    """Yields the verdicts on the durability of writes while the leader is isolated.

    If an isolated leader acknowledges a write, a failure of the leader's disk is enough to lose that write.
    """
    for engine in results.engines:
        disks = results.measurement("cut.disks", engine)
        if disks is not None:
            verdict = Verdict.CONFIRMED if disks.least >= majority(LEADER_ISOLATED.nodes) else Verdict.REFUTED
            evidence = f"at least {number(disks.least, 0)} of {LEADER_ISOLATED.nodes} disks while {LEADER_ISOLATED.about}"
            yield Claim(MAJORITY, engine, verdict, evidence)


def _rates(results: Results) -> Iterator[Claim]:
    """Yields the verdicts on whether each engine's live throughput reaches the target fraction of Raft's (`RATIO_TARGET`)."""
    for name in COMPARED_WITH_RAFT:
        for in_flight in HIGH_LOADS:
            ratio = results.measurement(f"live.ratio.{in_flight}", name)
            if ratio is not None:
                yield Claim(
                    f"{name} reaches at least {RATIO_TARGET:.0%} of Raft's write throughput",
                    f"live, {in_flight} in flight",
                    _reaches(ratio),
                    f"{format_measurement(ratio, '', 2)} of Raft's throughput in the same round; {counted(ratio.samples, 'round')}",
                )


def _reaches(ratio: Measurement) -> Verdict:
    """Returns the verdict on the claim that `ratio` is greater than or equal to RATIO_TARGET."""
    short = below(ratio, exact(RATIO_TARGET))
    if short is not Verdict.NOT_DECIDED or len(ratio.samples) < SAMPLES_MIN:
        return {Verdict.CONFIRMED: Verdict.REFUTED, Verdict.REFUTED: Verdict.CONFIRMED}.get(short, short)
    return Verdict.CONFIRMED if ratio.interval[0] >= RATIO_TARGET else Verdict.NOT_DECIDED


def _live_election(results: Results) -> Iterator[Claim]:
    raft, zab = results.measurement("live.gap", "raft"), results.measurement("live.gap", "zab")
    if raft is not None and zab is not None:
        evidence = (
            f"raft {format_measurement(raft, 'ms', 0)}, zab {format_measurement(zab, 'ms', 0)} without a write; "
            f"{counted(raft.samples, 'trial')}"
        )
        yield Claim(ELECTS_FASTER, "live, kill -9 of the leader under load", below(raft, zab), evidence)


def evaluate(results: Results) -> tuple[list[Claim], list[tuple[str, str]]]:
    """Returns a pair: the claims with their verdicts, and a list of (claim, reason) for the claims that could not be measured."""
    claims: list[Claim] = []
    unmeasured: dict[tuple[str, str], list[str]] = {}
    asked = {row.key for section in results.about for row in section.rows}
    for comparison in comparisons():
        if comparison.key not in asked:
            continue
        claim = _compare(results, comparison)
        if claim is not None:
            claims.append(claim)
        else:
            unmeasured.setdefault((comparison.note, _missing_reason(results, comparison)), []).append(comparison.case)
    more: tuple[Callable[[Results], Iterator[Claim]], ...] = (_attempts, _live_election, _availability, _majority, _rates, *results.judges)
    for rule in more:
        claims += rule(results)
    order = list(dict.fromkeys(claim.note for claim in claims))
    claims.sort(key=lambda claim: order.index(claim.note))
    claimed = {claim.note for claim in claims}
    return claims, [(f"{note} ({'; '.join(cases)})" if note in claimed else note, reason) for (note, reason), cases in unmeasured.items()]


def _missing_reason(results: Results, comparison: Comparison) -> str:
    absent = [name for name in (comparison.lower, comparison.higher) if name not in results.columns()]
    if absent:
        return f"{' and '.join(absent)} did not run"
    return "the required values were not measured in this run"


@dataclass(frozen=True, slots=True)
class ClaimGroup:
    """A claim about the engines, with one verdict for each condition under which it was tested."""

    note: str
    claims: list[Claim]

    @property
    def verdict(self) -> str:
        """The verdict of the conditions that were decided, or `mixed` if they disagree."""
        decided = {claim.verdict for claim in self.claims} - {Verdict.NOT_DECIDED}
        return "mixed" if len(decided) > 1 else next(iter(decided), Verdict.NOT_DECIDED).value

    @property
    def tally(self) -> str:
        return count_verdicts(self.claims)


def grouped(claims: list[Claim]) -> list[ClaimGroup]:
    return [ClaimGroup(note, [claim for claim in claims if claim.note == note]) for note in dict.fromkeys(claim.note for claim in claims)]


def count_verdicts(claims: list[Claim]) -> str:
    """Returns a summary of how many claims received each verdict."""
    counts = {verdict: sum(claim.verdict is verdict for claim in claims) for verdict in Verdict}
    return ", ".join(f"{number(count, 0)} {verdict.value}" for verdict, count in counts.items() if count)
