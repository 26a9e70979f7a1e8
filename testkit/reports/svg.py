"""Builds SVG elements, lanes and time axes, and measures text.

All content inserted into an element is escaped. Text is set in a monospaced font, so that its width is known before a browser renders it
and labels can be placed without overlap.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import floor, log10

from markupsafe import Markup, escape

from quorate.testkit.reports.formatting import display_width

CHARACTER_WIDTH = 7.25
"""The width in pixels of one character in a 12 px font. It is slightly more than common monospaced fonts need."""
SMALL_CHARACTER_WIDTH = 6.65
"""The width in pixels of one character in an 11 px font."""

Attribute = str | int | float | None


def element(name: str, *children: str, **attributes: Attribute) -> Markup:
    """Builds an SVG element. The keyword `class_` becomes the attribute `class`, and `data_x` becomes `data-x`. Attributes that are None
    are omitted.
    """
    written = Markup("").join(
        Markup(' {}="{}"').format(attribute.rstrip("_").replace("_", "-"), _number(value))
        for attribute, value in attributes.items()
        if value is not None
    )
    content = Markup("").join(escape(child) for child in children)
    return Markup("<{0}{1}>{2}</{0}>").format(name, written, content)


def _number(value: str | int | float) -> str:
    return f"{value:.1f}".removesuffix(".0") if isinstance(value, float) else str(value)


def figure(width: float, height: float, label: str, *children: str) -> Markup:
    """Builds the root element. `label` is the text for screen readers."""
    return element(
        "svg",
        *children,
        xmlns="http://www.w3.org/2000/svg",
        role="group",
        aria_label=label,
        width=width,
        height=height,
        viewBox=f"0 0 {_number(width)} {_number(height)}",
    )


def text(x: float, y: float, content: str, class_: str = "", anchor: str = "start") -> Markup:
    return element("text", content, x=x, y=y, class_=class_ or None, text_anchor=None if anchor == "start" else anchor)


def line(x1: float, y1: float, x2: float, y2: float, class_: str) -> Markup:
    return element("line", x1=x1, y1=y1, x2=x2, y2=y2, class_=class_)


def box(x: float, y: float, width: float, height: float, class_: str, radius: float = 3) -> Markup:
    return element("rect", x=x, y=y, width=max(width, 0.5), height=height, rx=radius, class_=class_)


def group(*children: str, class_: str | None = None, **attributes: Attribute) -> Markup:
    return element("g", *children, class_=class_, **attributes)


def arrow_head(identifier: str) -> Markup:
    """Builds an arrowhead marker that can be referenced with `marker-end: url(#identifier)`."""
    tip = element("path", d="M0,0 L8,4 L0,8 z", class_="tip")
    return element("marker", tip, id=identifier, viewBox="0 0 8 8", refX=7, refY=4, markerWidth=8, markerHeight=8, orient="auto")


def text_width(content: str, character_width: float = CHARACTER_WIDTH) -> float:
    return display_width(content) * character_width


def ticks(low: float, high: float, count_max: int) -> Iterator[float]:
    """Yields at most `count_max` evenly spaced round numbers between `low` and `high`, such as 0, 200 and 400."""
    if high <= low:
        yield low
        return
    rough = (high - low) / max(count_max - 1, 1)
    power = 10.0 ** floor(log10(rough))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= rough * 0.999)
    at = -(-low // step) * step
    while at <= high:
        yield at
        at += step


@dataclass(frozen=True, slots=True)
class Lane:
    """A named horizontal strip of a drawing. It is `row_count` rows high and starts at the y coordinate `top`."""

    name: str
    top: float
    row_count: int
    row_height: float

    @property
    def bottom(self) -> float:
        return self.top + self.row_count * self.row_height

    def draw(self, left: float, right: float) -> Markup:
        """Draws the lane's top border, and writes the lane's name in the margin that ends at the x coordinate `left`."""
        name = text(left - 10, (self.top + self.bottom) / 2 + 4, self.name, "lane-name", "end")
        return line(0, self.top, right, self.top, "lane") + name


def axis(y: float, labels: list[tuple[float, str]], left: float, right: float, top: float) -> Markup:
    """Draws a horizontal axis with grid lines that extend up to the y coordinate `top`. A label that would touch the previous label is
    omitted, together with its grid line.
    """
    drawn = [line(left, y, right, y, "axis")]
    free_from = left - 2 * CHARACTER_WIDTH
    for x, label in labels:
        half = text_width(label, SMALL_CHARACTER_WIDTH) / 2
        if x - half >= free_from and x + half <= right + CHARACTER_WIDTH:
            drawn.append(line(x, top, x, y + 4, "grid"))
            drawn.append(text(x, y + 17, label, "tick", "middle"))
            free_from = x + half + 2 * CHARACTER_WIDTH
    return group(*drawn)
