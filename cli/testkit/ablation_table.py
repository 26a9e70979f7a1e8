"""`quorate sim --ablations`: removes an engine's safeguards one at a time, and shows which seed and invariant detect each removal.

Every reported result comes from an actual run. The ablation table lists a known failing seed for each safeguard, but any change to the
simulator changes the run that a seed produces. If the listed seed no longer fails, other seeds are tried in order, and the output says so.
"""

from dataclasses import dataclass

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.output import Column, Json, progress
from quorate.testkit.engine_simulator.ablations import SEEDS_MAX, AblationRow, rows_of
from quorate.testkit.engine_simulator.campaign import Result
from quorate.text import counted

COLUMNS = (Column("safeguard"), Column("removed"), Column("source"), Column("seed", True), Column("events", True), Column("invariant"))


@dataclass(frozen=True, slots=True)
class RowResult:
    """The result of testing an engine with one safeguard removed."""

    row: AblationRow
    tried: int
    """The number of seeds that were run."""
    result: Result | None
    """The run that violated an invariant, or None if every run passed."""


def rows(engine: str) -> tuple[AblationRow, ...]:
    found = rows_of(engine)
    if not found:
        raise UsageError(f"there is no ablation table for {engine} yet")
    return found


def detect(row: AblationRow, seeds_max: int) -> RowResult:
    """Removes the safeguard that `row` names, and searches for a seed whose run violates an invariant. If `row.seed` is set, that seed is
    tried first.
    """
    own = [] if row.seed is None else [row.seed]
    seeds = [*own, *(seed for seed in range(seeds_max) if seed != row.seed)][:seeds_max]
    for tried, seed in enumerate(seeds, 1):
        result = row.run(seed)
        if result.violation is not None:
            return RowResult(row, tried, result)
    return RowResult(row, len(seeds), None)


def run_table(engine: str, seeds_max: int | None, *, json: bool) -> None:
    """Tests every ablation of the engine and prints the results. Exits with code 1 if any ablation is not detected.

    After Ctrl-C, the results collected so far are printed.
    """
    table, results, interrupted = rows(engine), list[RowResult](), False
    with progress(len(table), silent=json) as show:
        try:
            for row in table:
                show(len(results), row.name)
                results.append(detect(row, seeds_max or SEEDS_MAX))
        except KeyboardInterrupt:
            interrupted = True
    if json:
        output.document({"engine": engine, "rows": [row_json(entry) for entry in results], "interrupted": interrupted})
    else:
        output.table(COLUMNS, [cells(entry) for entry in results], ["" if entry.result else "red" for entry in results])
        output.line(summary(engine, results) + (", then interrupted" if interrupted else ""))
    if any(entry.result is None for entry in results):
        raise ExitWith(Exit.NO)
    if interrupted:
        raise ExitWith(Exit.INTERRUPTED)


def cells(entry: RowResult) -> list[str]:
    row, result = entry.row, entry.result
    if result is None or result.violation is None:
        return [row.name, row.safeguard, row.source, "-", "-", f"not detected in {counted(entry.tried, 'seed')}"]
    return [row.name, row.safeguard, row.source, str(result.seed), f"{result.events:,}", result.violation.invariant]


def summary(engine: str, results: list[RowResult]) -> str:
    found = sum(entry.result is not None for entry in results)
    moved = sum(entry.result is not None and entry.tried > 1 for entry in results)
    summary = f"{engine}: {found} of {counted(len(results), 'ablation')} detected"
    return summary + (f"; {moved} with a different seed than the table lists" if moved else "")


def row_json(entry: RowResult) -> dict[str, Json]:
    row, result = entry.row, entry.result
    violation = None if result is None else result.violation
    return {
        "name": row.name,
        "safeguard": row.safeguard,
        "source": row.source,
        "kind": row.kind,
        "seeds_tried": entry.tried,
        "seed": None if result is None else result.seed,
        "events": None if result is None else result.events,
        "invariant": None if violation is None else violation.invariant,
        "detail": None if violation is None else violation.detail,
    }
