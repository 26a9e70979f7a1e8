"""The rows of `quorate compare --transactions`, and what textbooks say about them, confirmed or refuted."""

from collections.abc import Iterator

from quorate.testkit.comparison.claims import below
from quorate.testkit.comparison.measurements import SAMPLES_MIN, counted, in_words, number
from quorate.testkit.comparison.results import Claim, Results, Row, Section, Verdict

IN_FLIGHT = (1, 16)

SPEED = Section(
    "A transfer between two databases",
    "two databases of one PostgreSQL server with fsync, three nodes that coordinate, one client process, all on this machine; the time "
    "until the caller may go on; none: two local transactions, which nothing holds together",
    (
        *(Row(f"transfer.rate.{count}", f"transfers a second, {count} in flight", "/s", drawn=True) for count in IN_FLIGHT),
        *(Row(f"transfer.p50.{count}", f"p50 latency, {count} in flight", "ms", 1) for count in IN_FLIGHT),
        *(Row(f"transfer.p99.{count}", f"p99 latency, {count} in flight", "ms", 1) for count in IN_FLIGHT),
    ),
)
SEEN = Section(
    "What others notice",
    "of one transfer alone; looked at from outside every fraction of a millisecond, so shorter times may be missed",
    (
        Row("transfer.locked", "the row at the bank cannot be written for", "ms", 1, drawn=True),
        Row("transfer.wrong", "readers of both databases find money missing, or too much, for", "ms", 1, drawn=True),
    ),
)
CRASH = Section(
    "After kill -9 of a process in the middle of eight transfers",
    "another process that declares the same databases lives, and finishes what can be finished, once the dead one has been silent for 5 s; "
    "what its outbox was publishing is free after as long",
    (
        Row("crash.ms", "until all money is there, and nothing is locked or held", "ms", worst=True, drawn=True),
        Row("crash.never", "never"),
    ),
)
ABOUT = (SPEED, SEEN, CRASH)
WHOLE = "After a crash all of a transfer happens, or none"


def claims(results: Results) -> Iterator[Claim]:
    yield from _lower(
        results,
        "Two phases keep rows locked for longer than local transactions",
        "transfer.locked",
        [("none", "xa"), ("at", "xa"), ("outbox", "xa")],
    )
    yield from _lower(results, "Each further phase costs latency", "transfer.p50.1", [("none", "xa"), ("xa", "3pc")])
    yield from _lower(
        results,
        "Weaker isolation is faster",
        "transfer.rate.16",
        [("xa", "tcc"), ("xa", "saga"), ("xa", "at"), ("xa", "outbox"), ("xa", "messages")],
    )
    yield from _atomic_for_readers(results)
    yield from _survives(results)


def _lower(results: Results, note: str, key: str, pairs: list[tuple[str, str]]) -> Iterator[Claim]:
    row = next(row for section in ABOUT for row in section.rows if row.key == key)
    for lower, higher in pairs:
        one, other = results.measurement(key, lower), results.measurement(key, higher)
        if one is not None and other is not None:
            said = [in_words(each, row.unit, row.digits) for each in (one, other)]
            evidence = f"{lower} {said[0]}, {higher} {said[1]}; {counted(one.samples, 'sample')} each"
            yield Claim(note, f"{lower} below {higher}, {row.words}", below(one.rounded(row.digits), other.rounded(row.digits)), evidence)


def _atomic_for_readers(results: Results) -> Iterator[Claim]:
    for kind in results.engines:
        wrong = results.measurement("transfer.wrong", kind)
        if wrong is not None and kind != "none":
            verdict = Verdict.REFUTED if wrong.greatest else Verdict.CONFIRMED
            evidence = f"wrong for at most {number(wrong.greatest, 1)} ms; {counted(wrong.samples, 'transfer')}"
            yield Claim("Nobody sees half of a distributed transaction", kind, verdict, evidence)


def _survives(results: Results) -> Iterator[Claim]:
    for kind in results.engines:
        healed, never = results.measurement("crash.ms", kind), results.get("crash.never", kind)
        if never is not None:
            yield Claim(WHOLE, kind, Verdict.REFUTED, str(never))
        elif healed is not None:
            verdict = Verdict.CONFIRMED if len(healed.samples) >= SAMPLES_MIN else Verdict.NOT_DECIDED
            evidence = f"all right again after at most {number(healed.greatest, 0)} ms, each of {len(healed.samples)} times"
            yield Claim(WHOLE, kind, verdict, evidence)


def never(trials: int, cents: list[int]) -> str:
    """In the cell of a kind that did not recover."""
    return f"{len(cents)} of {trials} times; missing in the end: {', '.join(f'{-each} cents' for each in cents)}"
