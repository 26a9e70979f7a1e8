"""The time axis and drawing elements that all panels of a chaos report share."""

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from quorate.testkit.chaos.record import Ms
from quorate.testkit.reports import formatting, svg
from quorate.testkit.reports.svg import element, text_width
from quorate.text import visible
from quorate.units import format_duration

WIDTH = 1150.0
"""The width of a drawing in pixels. A drawing fits in a browser window that is 1280 px wide, or 1200 px wide if the margins are narrow."""
LEFT = 132.0
NAME_COLUMNS = 16
"""The maximum width of a row name in the margin, in characters."""
TITLE = 28.0
MARKS_MAX = 13


@dataclass(frozen=True, slots=True)
class Scale:
    """Maps ms since the start of the run to x coordinates."""

    duration_ms: Ms

    def x(self, ms: Ms) -> float:
        return LEFT + min(max(ms / self.duration_ms, 0.0), 1.0) * (WIDTH - LEFT)

    def width(self, start_ms: Ms, end_ms: Ms) -> float:
        return self.x(end_ms) - self.x(start_ms)

    def marks(self) -> list[tuple[float, str]]:
        """Returns the x coordinate and text of each axis label. Labels are placed at round time values."""
        return [(self.x(ms), format_duration(ms, "precise")) for ms in svg.ticks(0.0, self.duration_ms, MARKS_MAX)]


@dataclass(frozen=True, slots=True)
class Panel:
    """One panel of the report's timeline drawing, together with the y coordinate of the panel's bottom edge."""

    drawn: Markup
    bottom: float


def title(top: float, name: str, aside: str = "") -> Markup:
    """Draws the heading of a panel. The heading is `TITLE` pixels high."""
    heading = svg.text(0, top + 17, name, "panel-name")
    return heading + svg.text(text_width(name) + 14, top + 17, aside, "tick") if aside else heading


def legend(top: float, keys: Sequence[tuple[str, Markup]]) -> Markup:
    """Draws (name, symbol) pairs at the right end of a panel's heading. A symbol is centred on the origin."""
    drawn, right = [], WIDTH
    for name, symbol in reversed(keys):
        left = right - text_width(name, svg.SMALL_CHARACTER_WIDTH)
        drawn.append(svg.text(left, top + 17, name, "tick") + svg.group(symbol, transform=f"translate({left - 11:.1f},{top + 13:.1f})"))
        right = left - 34
    return svg.group(*drawn)


def row_name(top: float, height: float, name: str, whole: str = "") -> Markup:
    """Draws a row's name in the margin. An optional longer description (`whole`) is shown as a tooltip."""
    shown = formatting.shorten(visible(name), NAME_COLUMNS)
    heading = whole or (name if shown != name else "")
    label = svg.text(LEFT - 10, top + height / 2 + 4, shown, "lane-name", "end")
    return element("g", element("title", heading), label) if heading else label


def fitting(text: str, width: float, *, least: int = 4) -> str:
    """Truncates text to fit the width, or returns an empty string if too little of it would remain."""
    columns = int((width - 8) / svg.SMALL_CHARACTER_WIDTH)
    if formatting.display_width(text) <= columns:
        return text
    if columns < least:
        return ""
    while formatting.display_width(text) >= columns:
        text = text[:-1]
    return f"{text}…"


def line_through(points: Sequence[tuple[float, float] | None]) -> str:
    """Returns an SVG path through the points, with a break at each None. An isolated point becomes a short stroke so that it is visible."""
    path: list[str] = []
    begun = False
    for at, point in enumerate(points):
        if point is None:
            begun = False
            continue
        x, y = point
        path.append(f"{'L' if begun else 'M'}{x:.1f},{y:.1f}")
        if not begun and (at + 1 == len(points) or points[at + 1] is None):
            path.append("h1.5")
        begun = True
    return "".join(path)
