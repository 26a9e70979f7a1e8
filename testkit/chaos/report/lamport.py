"""Draws the messages around the first violation as a Lamport diagram, with a lifeline for each node and an arrow for each frame.

Time runs downward with one row per event. The order is exact, but distances are not to scale, so the margin shows the times. The arrow of a
lost frame ends in a cross, and that of a duplicate is dashed. A bar marks a frame that was buffered on a cut link, and a diamond marks a
corrupted frame.

The notation is from Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System", 1978.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf

from markupsafe import Markup

from quorate.clock import NS_PER_MS
from quorate.testkit.chaos.record import CLIENT, FrameTrace, Ms, RunRecord
from quorate.testkit.chaos.report.scale import WIDTH
from quorate.testkit.checkers.histories.history import Operation
from quorate.testkit.reports import formatting, svg
from quorate.testkit.reports.svg import element
from quorate.text import counted, visible
from quorate.units import format_duration

FRAMES_MAX = 60
"""The maximum number of arrows. More would be unreadable."""
BEFORE = 0.75
"""The fraction of the arrows that is reserved for frames sent before the violation. These frames get most of the arrows, because the cause
precedes the violation.
"""
PROCESSES_MAX = 6
"""The maximum number of clients that get their own lifeline."""
ROW = 17.0
HEAD = 34.0
MARGIN = 104.0
"""The width of the margin that holds the times."""
BAR = 7.0
NODE_WEIGHT = 2.2
LABEL_OFFSET = 3.0
"""The distance by which a label is raised above its arrow."""
COLUMNS = 26
"""The maximum width of a label, in characters."""


@dataclass(slots=True)
class DiagramEvent:
    """One event: a send, an arrival, an invocation or a return."""

    at_ms: Ms
    order: int
    """The sort key for simultaneous events. Send events come first."""
    lane: str
    text: str = ""
    rightward: bool = True
    """True if the label is drawn to the right of the lifeline."""
    y: float = 0.0


def _time(row: DiagramEvent) -> Ms:
    return row.at_ms


@dataclass(slots=True)
class Chart:
    """The positions of the lanes and rows of a Lamport diagram."""

    lanes: list[str]
    """The lanes from left to right: first the clients, then the nodes."""
    nodes: tuple[str, ...]
    rows: list[DiagramEvent] = field(default_factory=list)

    def add(self, row: DiagramEvent) -> DiagramEvent:
        self.rows.append(row)
        return row

    def settle(self) -> None:
        self.rows.sort(key=lambda row: (row.at_ms, row.order))
        for number, row in enumerate(self.rows):
            row.y = HEAD + ROW * (number + 0.5)

    def y_of(self, ms: Ms) -> float:
        """Returns the y coordinate of a time, just above any events at that time."""
        return HEAD + ROW * bisect_left(self.rows, ms, key=_time)

    def y_after(self, ms: Ms) -> float:
        """Returns the y coordinate of a time, just below any events at that time."""
        return HEAD + ROW * bisect_right(self.rows, ms, key=_time)

    def width(self, lane: str) -> float:
        """Returns the width of a lane. Node lanes are wider than client lanes because they have more to show."""
        weights = {each: NODE_WEIGHT if each in self.nodes else 1.0 for each in self.lanes}
        return (WIDTH - MARGIN) * weights[lane] / sum(weights.values())

    def x(self, lane: str) -> float:
        before = self.lanes[: self.lanes.index(lane)]
        return MARGIN + sum(map(self.width, before)) + self.width(lane) / 2

    @property
    def bottom(self) -> float:
        return HEAD + ROW * len(self.rows)


@dataclass(frozen=True, slots=True)
class Lamport:
    """A rendered Lamport diagram, with counts of the frames and clients that it omits."""

    drawing: Markup
    drawn: int
    earlier: int
    later: int
    hidden_processes: int

    @property
    def missing(self) -> str:
        """A description of what the diagram omits, or an empty string if it is complete."""
        text = []
        if self.earlier or self.later:
            total = self.drawn + self.earlier + self.later
            left = ", ".join(f"{number:,} {where}" for number, where in ((self.earlier, "earlier"), (self.later, "later")) if number)
            text.append(
                f"The diagram shows {self.drawn:,} of {counted(total, 'frame')}, those nearest to the violation. Not drawn: {left}."
            )
        if self.hidden_processes:
            text.append(f"{counted(self.hidden_processes, 'more client')} in this period not drawn.")
        return " ".join(text)


def lamport(record: RunRecord) -> Lamport | None:
    """Draws the diagram, or returns None if the record has no frames."""
    frames = sorted(record.frames, key=lambda flight: flight.sent_ms)
    if not frames:
        return None
    centre = record.violation_ms if record.violation_ms is not None else frames[-1].sent_ms
    first, last = _window(frames, centre)
    shown = frames[first:last]
    from_ms, until_ms = shown[0].sent_ms, max(flight.arrived_ms or flight.sent_ms for flight in shown)
    until_ms = max(until_ms, centre)
    operations, hidden = _operations(record, from_ms, until_ms, centre)
    processes = sorted({each.process for each in operations})
    connected = {end for flight in shown for end in flight.link.split(">")}
    chart = Chart([*(_process(each) for each in processes), *([CLIENT] if CLIENT in connected else []), *record.nodes], record.nodes)
    bars = [_bar_rows(chart, each, from_ms, until_ms) for each in operations]
    arrows = list(_arrow_rows(chart, shown))
    chart.settle()
    return Lamport(_draw(record, chart, bars, arrows), len(shown), first, len(frames) - last, hidden)


def _window(frames: Sequence[FrameTrace], centre: Ms) -> tuple[int, int]:
    """Returns the bounds of a contiguous range of frames around the centre of the diagram. More frames precede the centre than
    follow it.
    """
    at = bisect_left([flight.sent_ms for flight in frames], centre)
    first = max(0, min(at - int(FRAMES_MAX * BEFORE), len(frames) - FRAMES_MAX))
    return first, min(len(frames), first + FRAMES_MAX)


def _operations(record: RunRecord, from_ms: Ms, until_ms: Ms, centre: Ms) -> tuple[list[Operation], int]:
    """Returns a pair: the operations to draw, and the number of clients that did not fit.

    An operation is drawn if it appears in a finding and overlaps the period shown. If there are too many clients, priority goes to those
    whose operations returned closest to the centre of the diagram.
    """
    found: dict[tuple[int, int], Operation] = {}
    for check in record.checks:
        for finding in check.findings:
            for each in finding.operations:
                if each.called_ns and each.called_ns / NS_PER_MS <= until_ms and _returned_ms(each) >= from_ms:
                    found[each.called, each.process] = each
    by_process: dict[int, list[Operation]] = {}
    for each in sorted(found.values(), key=lambda each: abs(_returned_ms(each) - centre)):
        by_process.setdefault(each.process, []).append(each)
    kept = list(by_process.values())[:PROCESSES_MAX]
    return [each for operations in kept for each in operations], len(by_process) - len(kept)


def _returned_ms(each: Operation) -> Ms:
    """Returns the time at which an operation returned, or infinity if it never returned and could still take effect."""
    return inf if each.returned is None or each.returned_ns is None else each.returned_ns / NS_PER_MS


def _process(number: int) -> str:
    return f"process {number}"


def _bar_rows(chart: Chart, each: Operation, from_ms: Ms, until_ms: Ms) -> tuple[Operation, DiagramEvent, DiagramEvent | None]:
    """Adds rows for an operation's invocation and return. The return gets no row if its time is unknown or is after the drawn period."""
    text = formatting.shorten(formatting.operation(each, with_key=True), COLUMNS)
    lane = _process(each.process)
    call = chart.add(DiagramEvent(max(each.called_ns / NS_PER_MS, from_ms), 0, lane, text))
    returned_ms = _returned_ms(each)
    return each, call, chart.add(DiagramEvent(returned_ms, 2, lane)) if returned_ms <= until_ms else None


def _arrow_rows(chart: Chart, shown: Iterable[FrameTrace]) -> Iterator[tuple[FrameTrace, DiagramEvent, DiagramEvent | None]]:
    """Adds rows for the sending and arrival of each frame. All copies of a frame start in the same row."""
    sent: dict[tuple[str, int], DiagramEvent] = {}
    for flight in shown:
        key = flight.link, flight.number
        source, _, destination = flight.link.partition(">")
        if key not in sent:
            text = visible(f"{flight.type} {flight.term}" if flight.term else flight.type)
            rightward = chart.lanes.index(source) < chart.lanes.index(destination)
            sent[key] = chart.add(DiagramEvent(flight.sent_ms, 0, source, formatting.shorten(text, COLUMNS), rightward))
        yield flight, sent[key], None if flight.arrived_ms is None else chart.add(DiagramEvent(flight.arrived_ms, 1, destination))


def _draw(
    record: RunRecord,
    chart: Chart,
    bars: list[tuple[Operation, DiagramEvent, DiagramEvent | None]],
    arrows: list[tuple[FrameTrace, DiagramEvent, DiagramEvent | None]],
) -> Markup:
    drawn = [_lifeline(record, chart, lane) for lane in chart.lanes]
    drawn += [svg.text(MARGIN - 12, row.y + 4, _moment(row.at_ms), "tick", "end") for row in _first_of_each_time(chart.rows)]
    drawn.append(svg.text(MARGIN - 12, 18, "ms", "tick", "end"))
    if record.violation_ms is not None:
        y = chart.y_after(record.violation_ms)
        drawn.append(element("g", element("title", "the first violation"), svg.line(MARGIN, y, WIDTH, y, "violation")))
    drawn += [_bar(chart, *bar) for bar in bars]
    drawn += [_arrow(chart, *arrow) for arrow in arrows]
    drawn += [_label(chart, row) for row in chart.rows if row.text]
    tips = [svg.arrow_head(f"frame-{fate}") for fate in ("delivered", "duplicated", "held", "corrupted")]
    return svg.figure(WIDTH, chart.bottom + 10, f"{counted(len(arrows), 'frame')} between nodes", element("defs", *tips), *drawn)


def _first_of_each_time(rows: Sequence[DiagramEvent]) -> Iterator[DiagramEvent]:
    before = ""
    for row in rows:
        if (text := _moment(row.at_ms)) != before:
            yield row
        before = text


def _moment(ms: Ms) -> str:
    """Formats a time with a precision of 0.01 ms, because the transit time of a frame can be nearly that short."""
    return f"{ms:,.2f}"


def _lifeline(record: RunRecord, chart: Chart, lane: str) -> Markup:
    """Draws a lane's name, its lifeline, and the node's roles during the period."""
    x = chart.x(lane)
    name = svg.text(x, 18, formatting.shorten(lane, int(chart.width(lane) / svg.CHARACTER_WIDTH) - 1), "lane-name head", "middle")
    parts = [name, svg.line(x, HEAD - 6, x, chart.bottom, "life")]
    for each in record.roles.get(lane, ()):
        top, bottom = chart.y_of(each.start_ms), min(chart.y_of(each.end_ms), chart.bottom)
        if each.state != "follower" and top < bottom:
            text = f"{lane}: {each.state}, term {each.term}"
            parts.append(
                element(
                    "g",
                    element("title", text),
                    svg.box(x - 4, max(top, HEAD - 6), 8, bottom - max(top, HEAD - 6), f"role {each.state}"),
                )
            )
    return svg.group(*parts)


def _bar(chart: Chart, each: Operation, call: DiagramEvent, back: DiagramEvent | None) -> Markup:
    x, top = chart.x(_process(each.process)), call.y
    bottom = back.y if back is not None else chart.bottom
    whole = f"{formatting.shorten(formatting.operation(each, with_key=True), formatting.CELL_COLUMNS)}\n{formatting.OUTCOMES[each.outcome]}"
    return element(
        "g",
        element("title", whole),
        svg.box(x - BAR / 2, top, BAR, max(bottom - top, 4), "asked" if back is not None else "asked open"),
    )


def _arrow(chart: Chart, flight: FrameTrace, sent: DiagramEvent, arrived: DiagramEvent | None) -> Markup:
    source, _, destination = flight.link.partition(">")
    x1, x2, y1 = chart.x(source), chart.x(destination), sent.y
    rightward = 1 if x2 > x1 else -1
    x1, x2 = x1 + 4 * rightward, x2 - 5 * rightward
    took = "" if flight.arrived_ms is None else f", arrived after {format_duration(flight.arrived_ms - flight.sent_ms, 'precise')}"
    parts = [element("title", f"{flight.link}: {flight.type}, term {flight.term}, frame {flight.number}\n{flight.fate}{took}")]
    middle = x1 + (x2 - x1) * 0.55
    if arrived is None:
        # Neither a frame in flight nor a lost frame has reached its destination, so both arrows stop partway.
        parts.append(_path(f"M{x1:.1f},{y1:.1f}L{middle:.1f},{y1 + ROW * 0.8:.1f}", flight.fate))
        parts.append(_end(middle, y1 + ROW * 0.8, flight.fate))
    elif flight.fate == "held":
        y2 = arrived.y
        wall = max(y1 + 4, y2 - ROW * 0.8)
        route = f"M{x1:.1f},{y1:.1f}L{middle:.1f},{y1 + 4:.1f}V{wall:.1f}L{x2:.1f},{y2:.1f}"
        parts += [_path(route, "held", tip=True), _end(middle, y1 + 4, "held")]
    else:
        y2 = arrived.y
        parts.append(_path(f"M{x1:.1f},{y1:.1f}L{x2:.1f},{y2:.1f}", flight.fate, tip=True))
        if flight.fate == "corrupted":
            parts.append(_end(middle, y1 + (y2 - y1) * 0.55, "corrupted"))
    return element("g", *parts, class_=f"flight {flight.fate}")


def _label(chart: Chart, row: DiagramEvent) -> Markup:
    x, y = chart.x(row.lane), row.y - LABEL_OFFSET
    return svg.text(x + 9, y, row.text, "frame-name") if row.rightward else svg.text(x - 9, y, row.text, "frame-name", "end")


def _path(route: str, fate: str, *, tip: bool = False) -> Markup:
    return element("path", d=route, class_="flight-line", marker_end=f"url(#frame-{fate})" if tip else None)


def _end(x: float, y: float, fate: str) -> Markup:
    """Draws the marker that shows whether a frame was dropped, buffered, corrupted or still in flight."""
    match fate:
        case "dropped":
            return element("path", d=f"M{x - 4:.1f},{y - 4:.1f}l8,8m0,-8l-8,8", class_="lost")
        case "held":
            return svg.box(x - 1.5, y - 6, 3, 12, "wall", 0)
        case "corrupted":
            return element("path", d=f"M{x:.1f},{y - 6:.1f}l6,6l-6,6l-6,-6z", class_="damage")
    return element("circle", cx=x, cy=y, r=2.5, class_="under-way")
