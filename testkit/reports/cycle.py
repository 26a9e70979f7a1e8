"""Draws a dependency cycle, with a box for each transaction and a labelled arrow for each dependency.

The boxes are arranged in two columns, so that a cycle of any length fits the page width. The cycle runs down the right column and up the
left column.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from quorate.testkit.checkers.histories.history import Operation
from quorate.testkit.checkers.verdict import Edge
from quorate.testkit.reports import formatting, svg
from quorate.testkit.reports.svg import group, text_width
from quorate.text import counted

DRAWN_MAX = 24
"""The length of the longest cycle that is drawn. Longer cycles are only described in text, with a note on the page."""
STEPS_MAX = 9
"""The maximum number of lines in a transaction's box. The table below the drawing lists all steps of each transaction."""
STEP_COLUMNS = 46
BETWEEN_COLUMNS = 190.0
BETWEEN_ROWS = 58.0
LINE = 18.0
PADDING = 12.0
PAIR_OFFSET = 17.0
"""The vertical offset that separates the two arrows of a two-transaction cycle. It is measured from the line that joins the centres of the
transactions' boxes.
"""


@dataclass(slots=True)
class Box:
    """One transaction and its position in the drawing."""

    tag: str
    operation: Operation
    lines: list[str]
    x: float = 0.0
    y: float = 0.0
    width: float = 0.0

    @property
    def height(self) -> float:
        return 2 * PADDING + LINE * (1 + len(self.lines))

    @property
    def middle(self) -> tuple[float, float]:
        return self.x + self.width / 2, self.y + self.height / 2

    @property
    def title(self) -> str:
        where = f", line {self.operation.line}" if self.operation.line else ""
        return f"process {self.operation.process}{where}"


def members(cycle: Sequence[Edge]) -> list[Operation]:
    """Returns the distinct transactions of a cycle in cycle order."""
    return list({edge.source.called: edge.source for edge in cycle}.values())


def draw(cycle: Sequence[Edge], names: Mapping[int, str], anchor: str) -> Markup:
    """Draws a dependency cycle. Returns empty markup if the cycle is empty or too long to draw.

    `names` maps each transaction's invocation position to its name. `anchor` is a prefix for element IDs and must be unique within the
    page.
    """
    if not 2 <= len(cycle) <= DRAWN_MAX:
        return Markup("")
    boxes = [_box(names.get(each.called, ""), each) for each in members(cycle)]
    width, height = _position_boxes(boxes)
    placed = {box.operation.called: box for box in boxes}
    head = f"{anchor}-tip"
    return svg.figure(
        round(width),
        round(height),
        f"Cycle of {counted(len(boxes), 'transaction')}",
        svg.element("defs", svg.arrow_head(head)),
        *(_draw_box(box) for box in boxes),
        *(_arrow(placed[edge.source.called], placed[edge.target.called], edge.kind, head, pair=len(boxes) == 2) for edge in cycle),
    )


def _box(tag: str, each: Operation) -> Box:
    steps = [formatting.shorten(step, STEP_COLUMNS) for step in formatting.operation_lines(each)]
    if len(steps) > STEPS_MAX:
        steps = [*steps[: STEPS_MAX - 1], f"… {counted(len(steps) - STEPS_MAX + 1, 'more step')}, see the table"]
    return Box(tag, each, steps)


def _position_boxes(boxes: list[Box]) -> tuple[float, float]:
    """Positions every box and returns the total width and height."""
    left_count = len(boxes) // 2
    left, right = [boxes[0], *reversed(boxes[len(boxes) - left_count + 1 :])], boxes[1 : len(boxes) - left_count + 1]
    heights = [sum(box.height for box in column) + BETWEEN_ROWS * (len(column) - 1) for column in (left, right)]
    x = 2.0
    for column, height in zip((left, right), heights):
        width = max(text_width(line) for box in column for line in [f"{box.tag}  {box.title}", *box.lines]) + 2 * PADDING
        y = 2.0 + (max(heights) - height) / 2
        for box in column:
            box.x, box.y, box.width = x, y, width
            y += box.height + BETWEEN_ROWS
        x += width + BETWEEN_COLUMNS
    return x - BETWEEN_COLUMNS + 2, max(heights) + 4


def _draw_box(box: Box) -> Markup:
    baseline = box.y + PADDING + 13
    return group(
        svg.box(box.x, box.y, box.width, box.height, "transaction", 8),
        svg.text(box.x + PADDING, baseline, box.tag, "tag"),
        svg.text(box.x + PADDING + text_width(box.tag + "  "), baseline, box.title, "whose"),
        *(svg.text(box.x + PADDING, baseline + LINE * number, words_, "step") for number, words_ in enumerate(box.lines, 1)),
        class_="member",
    )


def _arrow(source: Box, target: Box, kind: str, head: str, *, pair: bool) -> Markup:
    (x1, y1), (x2, y2) = source.middle, target.middle
    if pair:
        shift = -PAIR_OFFSET if source.x < target.x else PAIR_OFFSET
        y1 = y2 = (y1 + y2) / 2 + shift
    if source.x == target.x:
        down = source.y < target.y
        y1, y2 = (source.y + source.height, target.y) if down else (source.y, target.y + target.height)
        x1 = x2 = max(source.x, 0) + min(source.width, target.width) / 2
    else:
        rightward = source.x < target.x
        x1, x2 = (source.x + source.width, target.x) if rightward else (source.x, target.x + target.width)
    middle_x, middle_y = (x1 + x2) / 2, (y1 + y2) / 2
    half = text_width(kind) / 2 + 8
    return group(
        svg.element("path", d=f"M{x1:.1f},{y1:.1f}L{x2:.1f},{y2:.1f}", class_="dependency", marker_end=f"url(#{head})"),
        svg.box(middle_x - half, middle_y - 11, 2 * half, 22, "kind-box", 11),
        svg.text(middle_x, middle_y + 4, kind, "kind", "middle"),
        class_=f"edge {kind if kind.isalpha() else ''}",
    )
