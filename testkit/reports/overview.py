"""Draws an overview of a whole history as a histogram of invocations over time, split by outcome, with markers at the violations.

The overview includes every operation, so that a reader can see how much of the history the other drawings cover.
"""

from collections.abc import Sequence

from markupsafe import Markup

from quorate.testkit.checkers.histories.history import History, Operation, Outcome
from quorate.testkit.reports import formatting, svg
from quorate.testkit.reports.svg import element, group
from quorate.text import counted
from quorate.units import format_duration

WIDTH = 1150.0
HEIGHT = 64.0
HEAD = 22.0
"""The space above the columns that is reserved for the finding markers."""
LEFT = 64.0
BUCKETS_MAX = 120
MARKS_MAX = 9


class Scale:
    """Maps operations to the x axis, by time if every operation has a timestamp and otherwise by event order."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.by_time = all(each.called_ns for each in operations[1:])
        self.low = min(map(self.at, operations))
        self.high = max(map(self.at, operations))

    def at(self, each: Operation) -> int:
        return each.called_ns if self.by_time else each.called

    def x(self, value: float) -> float:
        return LEFT + (value - self.low) / (self.high - self.low) * (WIDTH - LEFT)

    def words(self, value: float) -> str:
        return format_duration(value / 1e6, "precise") if self.by_time else f"event {round(value):,}"


def overview(history: History, failures: Sequence[tuple[str, Operation]]) -> Markup:
    """Draws the overview, or returns empty markup if the history spans no time.

    `failures` holds a pair for each displayed finding: the finding's HTML anchor, and an operation at which the violation occurs.
    """
    operations = history.operations
    if not operations or (scale := Scale(operations)).low == scale.high:
        return Markup("")
    stretches = min(BUCKETS_MAX, len(operations))
    counts = [dict.fromkeys(Outcome, 0) for _ in range(stretches)]
    for each in operations:
        counts[min((scale.at(each) - scale.low) * stretches // (scale.high - scale.low), stretches - 1)][each.outcome] += 1
    highest = max(sum(count.values()) for count in counts)
    step = (WIDTH - LEFT) / stretches
    base = HEAD + HEIGHT
    marks = [(scale.x(value), scale.words(value)) for value in svg.ticks(scale.low, scale.high, MARKS_MAX)]
    return svg.figure(
        WIDTH,
        base + 26,
        f"All {counted(len(operations), 'operation')} of the history",
        svg.axis(base, marks, LEFT, WIDTH, HEAD),
        svg.text(LEFT - 10, HEAD + 9, f"{highest:,}", "tick", "end"),
        svg.text(LEFT - 10, base, "0", "tick", "end"),
        *(_column(LEFT + number * step, step, base, count, highest) for number, count in enumerate(counts)),
        *(_failure(scale.x(scale.at(each)), anchor, base) for anchor, each in failures),
    )


def _column(x: float, width: float, base: float, count: dict[Outcome, int], highest: int) -> Markup:
    """Draws one stacked column, with the successful operations at the bottom."""
    drawn, y = [], base
    for outcome, number in count.items():
        if number:
            height = HEIGHT * number / highest
            y -= height
            drawn.append(svg.box(x, y, width - 1, height, f"count {outcome.value}", 0))
    text = ", ".join(f"{number:,} {formatting.OUTCOMES[outcome]}" for outcome, number in count.items() if number)
    return group(element("title", text), *drawn) if drawn else Markup("")


def _failure(x: float, anchor: str, base: float) -> Markup:
    mark = element("path", d=f"M{x - 6:.1f},{HEAD - 14}h12l-6,10z", class_="failure")
    return element(
        "a",
        element("title", "violation found here"),
        mark,
        svg.line(x, HEAD - 4, x, base, "failure-line"),
        href=f"#{anchor}",
        class_="place",
    )
