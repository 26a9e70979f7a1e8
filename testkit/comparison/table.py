"""The results as a text table with one row per measurement and one column per engine.

Cells show the median, and also the 95th percentile if the value depends on the seed.
"""

import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from quorate.quantiles import quantile
from quorate.testkit.comparison.claims import count_verdicts, evaluate, grouped
from quorate.testkit.comparison.measurements import Cell, Measurement, number
from quorate.testkit.comparison.results import Claim, ComparisonRow, Results

HIGH = 0.95
NOTHING = "-"


@dataclass(frozen=True, slots=True)
class Line:
    """One formatted row."""

    words: str
    unit: str
    cells: list[str]
    numbers: bool
    """True if the cells are numbers rather than text."""


def lines_of(results: Results, rows: Iterable[ComparisonRow]) -> list[Line]:
    """Formats the given rows, with one cell for each engine."""
    chosen = list(rows)
    columns = results.columns(chosen)
    return [_line(row, [results.get(row.key, name) for name in columns]) for row in chosen]


def _line(row: ComparisonRow, cells: list[Cell | None]) -> Line:
    tail = "p50 / p95" if row.spread else "median / worst" if row.worst else ""
    unit = ", ".join(filter(None, (row.unit, tail)))
    return Line(row.words, unit, [format_cell(cell, row) for cell in cells], any(isinstance(cell, Measurement) for cell in cells))


def format_cell(cell: Cell | None, row: ComparisonRow) -> str:
    match cell:
        case None:
            return NOTHING
        case str():
            return cell
        case Measurement():
            middle = number(cell.median, row.digits)
            tail = quantile(cell.samples, HIGH) if row.spread else cell.greatest if row.worst else None
            return middle if tail is None else f"{middle} / {number(tail, row.digits)}"


def text(results: Results, width: int) -> Iterator[str]:
    """Yields the report line by line: the claims that were tested, the tables, and a list of missing measurements. Prose is wrapped to
    `width`.
    """
    claims, unmeasured = evaluate(results)
    if claims:
        yield from _claims(claims, width)
    for section, rows in results.sections():
        columns = results.columns(rows)
        yield from ("", section.title, *_wrap(section.about, width))
        lines = lines_of(results, rows)
        numeric = [line for line in lines if line.numbers]
        yield from _aligned([["", "", *columns], *([line.words, line.unit, *line.cells] for line in numeric)])
        for line in lines:
            if not line.numbers:
                yield from _text_lines(line, columns, width)
    gone = [*results.missing, *unmeasured]
    if gone:
        yield from ("", "Not measured")
        for what, reason in gone:
            yield from _wrap(f"  {what}: {reason}", width, "    ")


def _claims(claims: list[Claim], width: int) -> Iterator[str]:
    """Yields one verdict for each claim, and then the evidence under each condition."""

    def judged(verdict: str, words: str) -> Iterator[str]:
        return _wrap(f"  {verdict.upper():<11}  {words}", width, " " * 15)

    yield f"Claims: {count_verdicts(claims)}, counting each condition under which a claim was tested"
    for group in grouped(claims):
        yield from judged(group.verdict, f"{group.note} ({group.tally})")
    yield from ("", "Evidence")
    for group in grouped(claims):
        yield from ("", *_wrap(group.note, width))
        for claim in group.claims:
            yield from judged(claim.verdict.value, f"{claim.case}: {claim.evidence}")


def _text_lines(line: Line, columns: Sequence[str], width: int) -> Iterator[str]:
    """Formats a row of text cells. Engines whose cells have the same text are printed on one line."""
    names_of: dict[str, list[str]] = {}
    for name, cell in zip(columns, line.cells):
        if cell != NOTHING:
            names_of.setdefault(cell, []).append(name)
    for cell, names in names_of.items():
        yield from _wrap(f"{line.words} ({', '.join(names)}): {cell}", width, "    ")


def _aligned(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(len(row[index]) for row in rows) for index in range(len(rows[0]))]
    for row in rows:
        left = [cell.ljust(width) for cell, width in zip(row[:2], widths)]
        right = [cell.rjust(width) for cell, width in zip(row[2:], widths[2:])]
        yield "  ".join([*left, *right]).rstrip()


def _wrap(words: str, width: int, indent: str = "") -> Iterator[str]:
    yield from textwrap.wrap(words, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False) or [""]
