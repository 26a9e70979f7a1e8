"""The tables of ablations as documentation: docs/internals/ablations.md is what `document` returns, which a test checks.

Every figure comes from a run of the row at its pinned seed, none from memory.
"""

from collections.abc import Callable, Iterable, Sequence

from quorate.testkit.engine_simulator.ablations.row import SEEDS_MAX, STEPS, Row
from quorate.testkit.engine_simulator.campaign import Result

PREFACE = f"""# Ablation tests of the consensus engines

An ablation removes one safeguard from an engine, the driver, the disk or the session layer, to show that the simulator detects the
resulting bug. Each ablation is a test-only class that overrides one or two methods. It runs in the standard randomized simulation,
without any hand-picked faults. The same seed passes when the safeguard is in place.

`quorate sim --ablations --engine raft` runs every ablation of an engine and prints the results.

- **Source** is where the safeguard is specified. "thesis" is Ongaro's dissertation on Raft, and "DSN 2011" is the ZAB paper by Junqueira,
  Reed and Serafini. "interface" refers to a [rule of the engine interface](writing-an-engine.md#rules). A path such as
  `protocols/logship` refers to the docstrings of that package. `sync_binlog`, `sync_relay_log` and `AFTER_SYNC` are MySQL settings.
- **Seed** is a seed with which the simulator finds the bug. The search starts at 0 and tries at most {SEEDS_MAX:,} seeds.
- **Events** is the number of events until the invariant was violated. A liveness ablation first runs {STEPS:,} events with faults, and
  then has a time limit for making progress.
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


def table(rows: Sequence[Row], run: Run = at_its_seed) -> list[str]:
    """The lines of one engine's table. ValueError if an ablation's seed does not fail."""
    lines = ["| Ablation | Removed safeguard | Source | Kind | Seed | Violated invariant | Events |", "|---|---|---|---|--:|---|--:|"]
    for row in rows:
        if row.seed is not None:
            result = run(row)
            if result.violation is None:
                raise ValueError(f"{row.name} holds at seed {row.seed}: hunt for another")
            cells = (row.name, row.safeguard, row.source, row.kind, str(row.seed), result.violation.invariant, f"{result.events:,}")
            lines.append(f"| {' | '.join(cells)} |")
    rare = [row for row in rows if row.seed is None]
    if rare:
        lines += ["", f"No seed below {SEEDS_MAX:,} detects these ablations. Fixed schedules in tests/deterministic/protocols do:", ""]
        lines += [f"- {row.name}: {row.safeguard} ({row.source}). {row.rare}" for row in rare]
    return lines


def document(tables: dict[str, Sequence[Row]], run: Run = at_its_seed) -> str:
    """The whole page."""
    return "\n".join([PREFACE, *(line for engine, rows in tables.items() for line in (f"## {engine}", "", *table(rows, run), ""))])
