"""Claims about the engines, and the rules by which the measurements of a run confirm or refute them.

Most claims have the form "A is lower than B". Such a claim is confirmed if A's whole interval (see measurements) lies below B's, refuted if
it lies above or if both are the same single value, and otherwise not decided. Measurements are rounded to the digits that the table shows
before they are compared. A claim without measurements is listed with the reason.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from quorate.protocols.shared.quorum import majority
from quorate.testkit.comparison.measurements import SAMPLES_MIN, Measurement, counted, exact, in_words, number
from quorate.testkit.comparison.results import (
    ALONE,
    CRASHES,
    LAG_NODES,
    LAGS,
    PAXOS,
    TEXTBOOK,
    TEXTBOOK_LAG_MAX,
    Claim,
    Results,
    Verdict,
    shape_key,
)
from quorate.testkit.engine_simulator.measuring.partitions import NOBODY, SHAPES

STRONG = ("zab", "kraft", "multipaxos")
RATIO_AIM = 0.8
"""Of Raft's writes per second."""
BUSY = (64, 256)


@dataclass(frozen=True, slots=True)
class Comparison:
    """ "`lower` has less of the row `key` than `higher`", under a condition."""

    note: str
    case: str
    key: str
    lower: str
    higher: str
    unit: str
    what: str
    """What was measured, for the evidence."""
    digits: int = 0


def below(lower: Measurement, higher: Measurement) -> Verdict:
    """Whether the first is lower."""
    if any(not each.exact and len(each.samples) < SAMPLES_MIN for each in (lower, higher)):
        return Verdict.NOT_DECIDED
    (lower_least, lower_most), (higher_least, higher_most) = lower.interval, higher.interval
    if lower_most < higher_least:
        return Verdict.CONFIRMED
    if lower_least > higher_most or lower_least == lower_most == higher_least == higher_most:
        return Verdict.REFUTED
    return Verdict.NOT_DECIDED


ELECTS_FASTER = "Raft, first come first served with random timeouts, elects faster than ZAB"
FEWER_VOTES = "Raft's vote, first come first served, takes fewer messages than ZAB's vote by priority with its re-broadcast"
ASKS_ONCE = "A vote by priority takes one round, where first come first served may take several"
SERVES_FIRST = "Raft serves before it repairs its followers; ZAB aligns first, so its first write is later"
ALIGNS_FIRST = "ZAB's alignment brings a follower that lags to the leader's log sooner than Raft's repair"
CHEAPER_WRITES = "A write costs less with AppendEntries for everything (textbook Raft) than with commit notices of their own"
CHEAPER_IDLE = "An idle cluster pays less for heartbeats that are AppendEntries (textbook Raft) than for messages of their own"
NEVER_WAITS = "Our Raft's own heartbeats do not wait behind the disk; AppendEntries do, and reads with them"
PROMISE_ONCE = "Multi-Paxos promises once and accepts many times; basic Paxos pays two phases for each value"
SHORTER_PATH = "Fast Paxos commits in fewer message delays, since any node's proposal goes straight to the acceptors"
GOES_ON = "A partition that leaves some node a majority does not stop the cluster"
MAJORITY = "A write is acknowledged when the disks of a majority hold it, whatever is cut"
PULL_COSTS = "Pull (KRaft) costs more messages a write than push (Raft)"


def comparisons() -> Iterator[Comparison]:
    """In the order of the page."""
    for case, words in CRASHES.items():
        yield Comparison(ELECTS_FASTER, words, f"election.{case}.ms", "raft", "zab", "ms", "from the crash until somebody leads")
    for case, words in CRASHES.items():
        yield Comparison(FEWER_VOTES, words, f"election.{case}.messages", "raft", "zab", "messages", "until somebody leads")
    for nodes in LAG_NODES:
        for lag in LAGS:
            needed = "whom a quorum needs" if nodes == LAG_NODES[0] else "without whom there is a quorum"
            behind = f"{nodes} nodes, " + (f"a follower {lag:,} writes behind, {needed}" if lag else "nobody behind")
            yield Comparison(SERVES_FIRST, behind, f"lag.{nodes}.{lag}.served", "raft", "zab", "ms", "from leading to the first write", 1)
    for nodes in LAG_NODES:
        for lag in LAGS[1:]:
            behind = f"{nodes} nodes, {lag:,} writes behind"
            key, what = f"lag.{nodes}.{lag}.aligned", "from the election until it has all"
            yield Comparison(ALIGNS_FIRST, f"{behind}, against conflict hints", key, "zab", "raft", "ms", what, 1)
            if lag <= TEXTBOOK_LAG_MAX:
                yield Comparison(ALIGNS_FIRST, f"{behind}, against gradual back-off", key, "zab", TEXTBOOK, "ms", what, 1)
    for other, against in (("zab", "against ZAB's COMMIT"), ("raft", "against our Raft's Commit")):
        yield Comparison(CHEAPER_WRITES, f"messages of a lone write, {against}", "write.messages", TEXTBOOK, other, "messages", "a write")
        yield Comparison(CHEAPER_WRITES, f"bytes of a lone write, {against}", "write.bytes", TEXTBOOK, other, "bytes", "a write")
        yield Comparison(
            CHEAPER_WRITES, f"messages, 64 in flight, {against}", "batch.messages.64", TEXTBOOK, other, "messages", "a write", 3
        )
    for other, against in (("zab", "against ZAB's PING"), ("raft", "against our Raft's Heartbeat")):
        yield Comparison(CHEAPER_IDLE, f"messages, {against}", "idle.messages", TEXTBOOK, other, "messages", "a second", 1)
        yield Comparison(CHEAPER_IDLE, f"bytes, {against}", "idle.bytes", TEXTBOOK, other, "bytes", "a second")
    yield Comparison(NEVER_WAITS, "a read right after a write", "read.beside", "raft", TEXTBOOK, "fsyncs", "before the answer")
    yield Comparison(PULL_COSTS, "messages of a lone write", "write.messages", "raft", "kraft", "messages", "a write")
    yield Comparison(PULL_COSTS, "messages, 64 in flight", "batch.messages.64", "raft", "kraft", "messages", "a write", 3)
    for key, what in (("write.messages", "messages"), ("write.delays", "message delays"), ("write.fsyncs", "fsyncs")):
        yield Comparison(PROMISE_ONCE, what, key, "multipaxos", PAXOS, what, "a value")
    yield Comparison(SHORTER_PATH, "proposed at the leader", "write.delays", "fastpaxos", "raft", "message delays", "to commit")
    yield Comparison(SHORTER_PATH, "proposed at another node", "write.delays.other", "fastpaxos", "raft", "message delays", "to commit")
    yield Comparison(
        SHORTER_PATH, "two proposed at once, at two nodes", "both.delays", "fastpaxos", "raft", "message delays", "to commit both"
    )


def _compare(results: Results, comparison: Comparison) -> Claim | None:
    lower, higher = (results.measurement(comparison.key, name) for name in (comparison.lower, comparison.higher))
    if lower is None or higher is None:
        return None
    evidence = [
        f"{name} {in_words(figure, comparison.unit, comparison.digits)}"
        for name, figure in ((comparison.lower, lower), (comparison.higher, higher))
    ]
    seeds = " and ".join(dict.fromkeys(counted(figure.samples, "seed") for figure in (lower, higher) if not figure.exact))
    verdict = below(lower.rounded(comparison.digits), higher.rounded(comparison.digits))
    return Claim(comparison.note, comparison.case, verdict, f"{', '.join(evidence)} {comparison.what}; {seeds}".removesuffix("; "))


def _attempts(results: Results) -> Iterator[Claim]:
    """A single second attempt proves that there can be one. That none was seen is no proof, so the evidence gives the number of seeds."""
    for case, words in CRASHES.items():
        first, priority = (results.measurement(f"election.{case}.attempts", name) for name in ("raft", "zab"))
        if first is None or priority is None:
            continue
        several, again = (sum(attempts > 1 for attempts in figure.samples) for figure in (first, priority))
        verdict = Verdict.REFUTED if again and again >= several else Verdict.CONFIRMED if several and not again else Verdict.NOT_DECIDED
        seeds = counted(first.samples, "seed")
        yield Claim(ASKS_ONCE, words, verdict, f"votes were asked for more than once in {several} (raft) and {again} (zab) of {seeds}")


def _goes_on(results: Results) -> Iterator[Claim]:
    """In every measured partition some node still reaches a majority, so each engine has to go on."""
    for engine in results.engines:
        shapes = {shape.name: cell for shape in SHAPES if (cell := results.get(f"cut.{shape_key(shape.name)}.leader", engine)) is not None}
        if shapes:
            stopped = [name for name, leader in shapes.items() if NOBODY in str(leader)]
            evidence = f"in the end nobody could write with: {'; '.join(stopped)}" if stopped else f"goes on in all of {len(shapes)} shapes"
            yield Claim(GOES_ON, engine, Verdict.REFUTED if stopped else Verdict.CONFIRMED, evidence)


def _majority(results: Results) -> Iterator[Claim]:
    """Measured while the leader is cut off: what it acknowledges then is lost with its disk."""
    for engine in results.engines:
        disks = results.measurement("cut.disks", engine)
        if disks is not None:
            verdict = Verdict.CONFIRMED if disks.least >= majority(ALONE.nodes) else Verdict.REFUTED
            evidence = f"at least {number(disks.least, 0)} of {ALONE.nodes} disks, while {ALONE.about}"
            yield Claim(MAJORITY, engine, verdict, evidence)


def _rates(results: Results) -> Iterator[Claim]:
    """Whether the engines reach RATIO_AIM on live nodes."""
    for name in STRONG:
        for in_flight in BUSY:
            ratio = results.measurement(f"live.ratio.{in_flight}", name)
            if ratio is not None:
                yield Claim(
                    f"{name} reaches at least {RATIO_AIM:.0%} of Raft's writes a second",
                    f"live, {in_flight} in flight",
                    _reaches(ratio),
                    f"{in_words(ratio, '', 2)} of Raft's rate, round by round; {counted(ratio.samples, 'round')}",
                )


def _reaches(ratio: Measurement) -> Verdict:
    """At least RATIO_AIM; exactly that is enough."""
    short = below(ratio, exact(RATIO_AIM))
    if short is not Verdict.NOT_DECIDED or len(ratio.samples) < SAMPLES_MIN:
        return {Verdict.CONFIRMED: Verdict.REFUTED, Verdict.REFUTED: Verdict.CONFIRMED}.get(short, short)
    return Verdict.CONFIRMED if ratio.interval[0] >= RATIO_AIM else Verdict.NOT_DECIDED


def _live_election(results: Results) -> Iterator[Claim]:
    raft, zab = results.measurement("live.gap", "raft"), results.measurement("live.gap", "zab")
    if raft is not None and zab is not None:
        evidence = f"raft {in_words(raft, 'ms', 0)}, zab {in_words(zab, 'ms', 0)} without a write; {counted(raft.samples, 'trial')}"
        yield Claim(ELECTS_FASTER, "live, kill -9 of the leader under load", below(raft, zab), evidence)


def evaluate(results: Results) -> tuple[list[Claim], list[tuple[str, str]]]:
    """(claims with their verdicts, claims without measurements with the reason)."""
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
            unmeasured.setdefault((comparison.note, _why(results, comparison)), []).append(comparison.case)
    more: tuple[Callable[[Results], Iterator[Claim]], ...] = (_attempts, _live_election, _goes_on, _majority, _rates, *results.judges)
    for rule in more:
        claims += rule(results)
    order = list(dict.fromkeys(claim.note for claim in claims))
    claims.sort(key=lambda claim: order.index(claim.note))
    claimed = {claim.note for claim in claims}
    return claims, [(f"{note} ({'; '.join(cases)})" if note in claimed else note, why) for (note, why), cases in unmeasured.items()]


def _why(results: Results, comparison: Comparison) -> str:
    absent = [name for name in (comparison.lower, comparison.higher) if name not in results.columns()]
    if absent:
        return f"{' and '.join(absent)} did not run"
    return "its figures were not measured in this run"


def count_verdicts(claims: list[Claim]) -> str:
    """How many claims have each verdict."""
    counts = {verdict: sum(claim.verdict is verdict for claim in claims) for verdict in Verdict}
    return ", ".join(f"{number(count, 0)} {verdict.value}" for verdict, count in counts.items() if count)
