"""`quorate sim --ablations`: removes each safeguard of an engine in turn, and shows the seed and the invariant that detect it.

A row counts only if this command ran it. Where the table's seed no longer detects the change (each change of the simulator gives a seed
another world) others are tried in order, and the row shows it."""

from dataclasses import dataclass

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.output import Column, Json, progress
from quorate.testkit.engine_simulator.ablations import SEEDS_MAX, Row, rows_of
from quorate.testkit.engine_simulator.campaign import Result
from quorate.text import counted

COLUMNS = (Column("safeguard"), Column("taken out"), Column("source"), Column("seed", True), Column("events", True), Column("invariant"))


@dataclass(frozen=True, slots=True)
class RowResult:
    """The result of one row."""

    row: Row
    tried: int
    """How many seeds were run."""
    result: Result | None
    """The one that broke; None if all held."""


def rows(engine: str) -> tuple[Row, ...]:
    found = rows_of(engine)
    if not found:
        raise UsageError(f"there is no table of ablations for {engine} yet")
    return found


def miss(row: Row, seeds_max: int) -> RowResult:
    """The row's own seed first, if it has one, then the others."""
    own = [] if row.seed is None else [row.seed]
    seeds = [*own, *(seed for seed in range(seeds_max) if seed != row.seed)][:seeds_max]
    for tried, seed in enumerate(seeds, 1):
        result = row.run(seed)
        if result.violation is not None:
            return RowResult(row, tried, result)
    return RowResult(row, len(seeds), None)


def run_table(engine: str, seeds_max: int | None, *, json: bool) -> None:
    """Run all rows, print the table; the answer is whether every safeguard was missed. Ctrl-C ends it with the rows so far."""
    table, missed, interrupted = rows(engine), list[RowResult](), False
    with progress(len(table), silent=json) as show:
        try:
            for row in table:
                show(len(missed), row.name)
                missed.append(miss(row, seeds_max or SEEDS_MAX))
        except KeyboardInterrupt:
            interrupted = True
    if json:
        output.document({"engine": engine, "rows": [facts(one) for one in missed], "interrupted": interrupted})
    else:
        output.table(COLUMNS, [cells(one) for one in missed], ["" if one.result else "red" for one in missed])
        output.line(summary(engine, missed) + (", then interrupted" if interrupted else ""))
    if any(one.result is None for one in missed):
        raise ExitWith(Exit.NO)
    if interrupted:
        raise ExitWith(Exit.INTERRUPTED)


def cells(one: RowResult) -> list[str]:
    row, result = one.row, one.result
    if result is None or result.violation is None:
        return [row.name, row.safeguard, row.source, "-", "-", f"held for {counted(one.tried, 'seed')}"]
    return [row.name, row.safeguard, row.source, str(result.seed), f"{result.events:,}", result.violation.invariant]


def summary(engine: str, missed: list[RowResult]) -> str:
    found = sum(one.result is not None for one in missed)
    moved = sum(one.result is not None and one.tried > 1 for one in missed)
    summary = f"{engine}: {found} of {counted(len(missed), 'safeguard')} missed"
    return summary + (f"; {moved} not by the seed of the table" if moved else "")


def facts(one: RowResult) -> dict[str, Json]:
    row, result = one.row, one.result
    violation = None if result is None else result.violation
    return {
        "name": row.name,
        "safeguard": row.safeguard,
        "source": row.source,
        "kind": row.kind,
        "seeds_tried": one.tried,
        "seed": None if result is None else result.seed,
        "events": None if result is None else result.events,
        "invariant": None if violation is None else violation.invariant,
        "detail": None if violation is None else violation.detail,
    }
