"""Prints a checker's verdict on the terminal, with a short proof, statistics, and a note about any omitted details."""

from collections.abc import Mapping, Sequence

from quorate.cli import output
from quorate.cli.output import Column
from quorate.testkit.reports import formatting
from quorate.text import counted, visible
lazy from quorate.testkit.checkers.histories.history import History
lazy from quorate.testkit.checkers.verdict import Finding, Verdict

FINDINGS_MAX = 5
"""The maximum number of findings to print. --json and --html include all findings that the checker returned."""
OPERATIONS_MAX = 16
"""The maximum number of operations to print for one finding."""
COLUMNS_MAX = 72
"""The maximum width of a formatted operation, in characters."""
STYLES = {"valid": "bold green", "invalid": "bold red", "unknown": "bold yellow"}


def show(history: History, verdict: Verdict) -> None:
    """Prints the verdict and its findings to standard output."""
    output.headline(verdict.answer.value.upper(), STYLES[verdict.answer.value], visible(f"{history.source or 'history'} ({verdict.model})"))
    output.line(visible(verdict.reason))
    named = formatting.transaction_names(history)
    for finding in verdict.findings[:FINDINGS_MAX]:
        output.line()
        _finding(finding, named)
    _hidden(len(verdict.findings) - FINDINGS_MAX, "more finding")
    output.line()
    output.line("; ".join(f"{formatting.fact_name(name)} {formatting.fact(fact)}" for name, fact in verdict.facts.items()))
    if "cut_off" in history.facts:
        output.line(f"The file is truncated: {formatting.fact(history.facts['cut_off'])}")


def _finding(finding: Finding, named: Mapping[int, str]) -> None:
    output.line(visible(finding.name) + (f", key {formatting.key(finding.key)}" if finding.key is not None else ""))
    for line in finding.why.splitlines():
        output.line(f"  {visible(line)}")
    for edge in finding.cycle[:OPERATIONS_MAX]:
        ends = f"{named.get(edge.source.called, '?')} -> {named.get(edge.target.called, '?')}"
        output.line(f"  {ends} {edge.kind}: {visible(edge.reason)}")
    _hidden(len(finding.cycle) - OPERATIONS_MAX, "more dependency in the cycle", "more dependencies in the cycle")
    if finding.order or finding.stuck:
        _order(finding)
    elif finding.operations:
        shown = range(min(len(finding.operations), OPERATIONS_MAX))
        _table(finding, [(named.get(finding.operations[index].called, ""), index, "") for index in shown], "NAME")
        _hidden(len(finding.operations) - OPERATIONS_MAX, "more operation")
    if left_out := formatting.left_out(finding):
        output.line(left_out)


def _order(finding: Finding) -> None:
    """Prints the last steps of the longest valid ordering of the operations, followed by the operations that cannot come next."""
    first = max(len(finding.order) - OPERATIONS_MAX, 0)
    _hidden(first, "earlier step")
    states = dict(enumerate(finding.states))
    rows = [(str(step + 1), finding.order[step], states.get(step, "")) for step in range(first, len(finding.order))]
    rows += [("stuck", index, "cannot come next") for index in finding.stuck[:OPERATIONS_MAX]]
    _table(finding, rows, "STEP")
    _hidden(len(finding.stuck) - OPERATIONS_MAX, "more stuck operation")


def _table(finding: Finding, rows: Sequence[tuple[str, int, str]], first: str) -> None:
    """Prints rows of (first column, index of the operation, state after the operation). Empty columns are omitted."""
    with_names, with_states = any(name for name, _, _ in rows), any(state for _, _, state in rows)
    columns = [*([Column(first)] if with_names else []), Column("OPERATION"), Column("PROCESS", number=True), Column("LINE", number=True)]
    columns += [Column("RESULTING STATE")] if with_states else []
    cells = []
    for name, index, state in rows:
        each = finding.operations[index]
        text = formatting.shorten(formatting.operation(each, with_key=each.key != finding.key), COLUMNS_MAX)
        cells.append(
            [
                *([name] if with_names else []),
                text,
                str(each.process),
                str(each.line or ""),
                *([visible(state)] if with_states else []),
            ]
        )
    output.table(columns, cells)


def _hidden(number: int, noun: str, plural: str = "") -> None:
    """Prints the number of omitted items, if there are any."""
    if number > 0:
        text = f"{number:,} {plural}" if plural and number > 1 else counted(number, noun)
        output.line(f"... {text} not shown; --html and --json have more.")
