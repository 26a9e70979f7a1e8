"""The tables of ablations as documentation: docs/internals/ablations.md is what `document` returns, which a test checks.

Every violated invariant comes from a run of the row at its pinned seed, none from memory.
"""

from collections.abc import Callable, Iterable, Sequence

from quorate.testkit.engine_simulator.ablations.row import SEEDS_MAX, STEPS, Row
from quorate.testkit.engine_simulator.campaign import Result

PREFACE = f"""# Ablation tests of the consensus engines

An ablation removes one safeguard from an engine, the driver, the disk or the session layer, to show that the simulator detects the
resulting bug. Each ablation is a test-only class that overrides one or two methods. It runs in the standard randomized simulation,
without any hand-picked faults. The same seed passes when the safeguard is in place.

`quorate sim --ablations --engine raft` runs every ablation of an engine, and prints its seed and its result. A liveness ablation first runs
{STEPS:,} events with faults, and then has a time limit for making progress.

Each invariant below is followed by the ablations that violate it, with the safeguard that each removes. The parentheses name the engine and
the source of the safeguard. "thesis" is Ongaro's dissertation on Raft, "DSN 2011" is the ZAB paper by Junqueira, Reed and Serafini, and
"interface" is a [rule of the engine interface](writing-an-engine.md#rules). A path refers to the docstrings of that package.
`sync_binlog`, `sync_relay_log` and `AFTER_SYNC` are MySQL settings.
"""

Run = Callable[[Row], Result]
"""The outcome of an ablation at its seed."""


def hunt(row: Row, seeds: Iterable[int], steps: int = STEPS) -> Result | None:
    """The first of the seeds whose world breaks without the safeguard."""
    results = (row.run(seed, steps) for seed in seeds)
    return next((result for result in results if result.violation is not None), None)


def at_its_seed(row: Row) -> Result:
    assert row.seed is not None, row
    return row.run(row.seed)


def violated(row: Row, run: Run) -> str:
    """The invariant that an ablation violates. ValueError if its seed does not fail."""
    if row.seed is None:
        return f"no seed below {SEEDS_MAX:,} detects these ablations, but fixed schedules in tests/deterministic/protocols do"
    violation = run(row).violation
    if violation is None:
        raise ValueError(f"{row.name} holds at seed {row.seed}: hunt for another")
    return violation.invariant


def document(tables: dict[str, Sequence[Row]], run: Run = at_its_seed) -> str:
    """The whole page. It states each invariant once, and an ablation that several engines share once under each invariant."""
    kinds: dict[str, dict[str, dict[str, list[str]]]] = {}
    for engine, rows in tables.items():
        for row in rows:
            ablations = kinds.setdefault(row.kind, {}).setdefault(violated(row, run), {})
            ablations.setdefault(f"`{row.name}`: {row.safeguard}", []).append(f"{engine}, {row.source}")
    lines = [PREFACE]
    for kind, invariants in kinds.items():
        lines += [f"## {kind.capitalize()}", ""]
        for invariant, ablations in sorted(invariants.items(), key=lambda item: -len(item[1])):
            lines += [f"**{invariant[0].upper()}{invariant[1:]}.**", ""]
            lines += [*(f"- {ablation} ({'; '.join(sources)})" for ablation, sources in ablations.items()), ""]
    return "\n".join(lines)
