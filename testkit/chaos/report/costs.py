"""Draws the impact of each fault on the time axis.

Three durations are shown: from the fault to the first error, from the fault to a new leader, and from healing to the first success.
"""

from collections.abc import Iterator
from itertools import zip_longest

from markupsafe import Markup

from quorate.testkit.chaos.record import FaultBand, FaultImpact, RunRecord
from quorate.testkit.chaos.report.scale import TITLE, WIDTH, Panel, Scale, row_name, title
from quorate.testkit.reports import svg
from quorate.testkit.reports.svg import element, text_width
from quorate.units import format_duration

ROW = 16.0
WIDTH_MIN = 2.5
LANES = (("error", "to first error"), ("election", "to a new leader"), ("success", "heal to success"))


def costs(record: RunRecord, scale: Scale, top: float) -> Panel:
    marks = [mark for gap, band in gaps(record) for mark in _marks(gap, band)]
    if not marks:
        return Panel(Markup(""), top)
    drawn, y = [title(top, "Impact of the faults")], top + TITLE
    for lane, name in LANES:
        drawn.append(row_name(y, ROW, name))
        bars = [
            (scale.x(start), max(scale.width(start, start + lasted), WIDTH_MIN), lasted, label_text)
            for of, start, lasted, label_text in marks
            if of == lane
        ]
        bars.sort(key=lambda bar: bar[0])
        for (x, width, lasted_ms, label_text), following in zip_longest(bars, bars[1:]):
            label, room = format_duration(lasted_ms, "precise"), (WIDTH if following is None else following[0]) - x - width
            fits = room >= text_width(label, svg.SMALL_CHARACTER_WIDTH) + 8
            drawn.append(
                element(
                    "g",
                    element("title", f"{label_text}: {label}"),
                    svg.box(x, y + 3, width, ROW - 6, f"cost {lane}", 2),
                    svg.text(x + width + 5, y + 12, label, "tick") if fits else "",
                )
            )
        y += ROW
    return Panel(svg.group(*drawn), y + 2)


def gaps(record: RunRecord) -> list[tuple[FaultImpact, FaultBand]]:
    bands = {band.id: band for band in record.faults}
    return [(gap, bands[gap.fault]) for gap in record.gaps]


def _marks(gap: FaultImpact, band: FaultBand) -> Iterator[tuple[str, float, float, str]]:
    """Yields the (lane, start, duration, description) of each bar."""
    if gap.first_error_ms is not None:
        yield "error", band.start_ms, gap.first_error_ms, f"{band.text}: until the first error"
    if gap.election_ms is not None:
        yield "election", band.start_ms, gap.election_ms, f"{band.text}: until a new leader was seen"
    if gap.heal_to_first_success_ms is not None and band.end_ms is not None:
        yield "success", band.end_ms, gap.heal_to_first_success_ms, f"{band.text}: from its end until the first success"
