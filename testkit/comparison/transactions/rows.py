"""The rows of `quorate compare --transactions`, and the textbook claims that they confirm or refute."""

from collections.abc import Iterator

from quorate.testkit.comparison.claims import below
from quorate.testkit.comparison.measurements import SAMPLES_MIN, counted, format_measurement, number
from quorate.testkit.comparison.results import Claim, ComparisonRow, Results, Section, Verdict

IN_FLIGHT = (1, 16)

SPEED = Section(
    "Transfers between two databases",
    "The setup is two databases on one PostgreSQL server with fsync, three coordinator nodes and one client process, all on "
    'this machine. Latency is the time until the caller can continue. The column "none" is the baseline of two uncoordinated '
    "local transactions.",
    (
        *(ComparisonRow(f"transfer.rate.{count}", f"transfers per second, {count} in flight", "/s", drawn=True) for count in IN_FLIGHT),
        *(ComparisonRow(f"transfer.p50.{count}", f"p50 latency, {count} in flight", "ms", 1) for count in IN_FLIGHT),
        *(ComparisonRow(f"transfer.p99.{count}", f"p99 latency, {count} in flight", "ms", 1) for count in IN_FLIGHT),
    ),
)
VISIBILITY = Section(
    "Visibility to other clients",
    "A single transfer, polled from outside several times per millisecond. Shorter intervals may be missed.",
    (
        ComparisonRow("transfer.locked", "time for which the bank's row is locked", "ms", 1, drawn=True),
        ComparisonRow("transfer.wrong", "time for which readers of both databases see a wrong total", "ms", 1, drawn=True),
    ),
)
CRASH = Section(
    "Recovery after kill -9 of a process with eight transfers in flight",
    "Another process that declares the same databases keeps running. It completes whatever it can once the killed process has "
    "been silent for 5 s. The outbox messages that the killed process was publishing are released after the same time.",
    (
        ComparisonRow("crash.ms", "time until the total is correct and nothing is locked or reserved", "ms", worst=True, drawn=True),
        ComparisonRow("crash.never", "never"),
    ),
)
ABOUT = (SPEED, VISIBILITY, CRASH)
ATOMIC_AFTER_CRASH = "A transfer is atomic across a crash"


def claims(results: Results) -> Iterator[Claim]:
    yield from _lower(
        results,
        "Two-phase commit keeps rows locked for longer than local transactions do",
        "transfer.locked",
        [("none", "xa"), ("at", "xa"), ("outbox", "xa")],
    )
    yield from _lower(results, "Each additional phase adds latency", "transfer.p50.1", [("none", "xa"), ("xa", "3pc")])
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
            values = [format_measurement(each, row.unit, row.digits) for each in (one, other)]
            evidence = f"{lower} {values[0]}, {higher} {values[1]}; {counted(one.samples, 'sample')} each"
            yield Claim(note, f"{lower} below {higher}, {row.words}", below(one.rounded(row.digits), other.rounded(row.digits)), evidence)


def _atomic_for_readers(results: Results) -> Iterator[Claim]:
    for kind in results.engines:
        wrong = results.measurement("transfer.wrong", kind)
        if wrong is not None and kind != "none":
            verdict = Verdict.REFUTED if wrong.greatest else Verdict.CONFIRMED
            evidence = f"wrong total for at most {number(wrong.greatest, 1)} ms; {counted(wrong.samples, 'transfer')}"
            yield Claim("Readers never see a partially applied distributed transaction", kind, verdict, evidence)


def _survives(results: Results) -> Iterator[Claim]:
    for kind in results.engines:
        healed, never = results.measurement("crash.ms", kind), results.get("crash.never", kind)
        if never is not None:
            yield Claim(ATOMIC_AFTER_CRASH, kind, Verdict.REFUTED, str(never))
        elif healed is not None:
            verdict = Verdict.CONFIRMED if len(healed.samples) >= SAMPLES_MIN else Verdict.NOT_DECIDED
            evidence = f"recovered within {number(healed.greatest, 0)} ms in each of {len(healed.samples)} trials"
            yield Claim(ATOMIC_AFTER_CRASH, kind, verdict, evidence)


def never(trials: int, cents: list[int]) -> str:
    """Returns the cell text for a mode that did not recover."""
    return f"no recovery in {len(cents)} of {trials} trials; missing: {', '.join(f'{-each} cents' for each in cents)}"
