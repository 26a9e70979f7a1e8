"""Draws the run's phases, the faults on each node and link, and the node roles as horizontal bars on the time axis."""

from collections.abc import Iterator, Sequence

from markupsafe import Markup

from quorate.testkit.chaos.overrides import overrides_of
from quorate.testkit.chaos.record import CLIENT, FaultBand, RunRecord
from quorate.testkit.chaos.report.scale import LEFT, TITLE, WIDTH, Panel, Scale, fitting, row_name, title
from quorate.testkit.reports import svg
from quorate.testkit.reports.svg import element
from quorate.text import counted, visible
from quorate.units import format_duration

ROW = 17.0
GAP = 3.0
ROWS_MAX = 40
"""The maximum number of fault rows in the drawing. The page states how many rows were omitted and lists all faults in a table."""
WIDTH_MIN = 1.5
"""The minimum width of a bar, so that short intervals remain visible."""
EDGED_WIDTH_MIN = 8.0
"""The width from which a shade has a line at its start. Hundreds of lines would hide the curves."""
FOREIGN = "foreign"
FAMILY = {
    **dict.fromkeys(("partition", "isolate", "minority", "one-way", "bridge", "ring", "flapping", "swizzle"), "cut"),
    **dict.fromkeys(("cut", "refuse", "black-hole", "reset", "half-open", "limit-data"), "cut"),
    **dict.fromkeys(("drop", "duplicate", "corrupt", "tear"), "lossy"),
    **dict.fromkeys(("delay", "jitter", "reorder", "bandwidth", "slicer", "slow-close"), "slow"),
    **dict.fromkeys(("kill", "stop", "restart", "pause"), "process"),
    "clock": "clock",
    **dict.fromkeys(("slow-disk", "stall-disk", "full-disk", "fail-disk", "lying-disk", "flip-bit", "wipe-disk"), "disk"),
    **dict.fromkeys(("shorten-log", "roll-back-disk", "clone", "damage-snapshot", "corrupt-state"), "disk"),
    **dict.fromkeys(("remove", "learner", "transfer", "promote-by-hand"), "members"),
}
"""The colour family of each fault kind. All unlisted kinds share one additional colour."""


def phases(record: RunRecord, scale: Scale, top: float) -> Panel:
    if not record.phases:
        return Panel(Markup(""), top)
    drawn = [row_name(top, ROW, "phase")]
    for at, phase in enumerate(record.phases):
        drawn.append(_draw_interval(scale, top, phase.start_ms, phase.end_ms, f"phase {'even' if at % 2 else 'odd'}", phase.name))
    return Panel(svg.group(*drawn), top + ROW + GAP)


def faults(record: RunRecord, scale: Scale, top: float) -> tuple[Panel, int]:
    """Returns a pair: the panel that shows the run's own faults, and the number of rows that did not fit."""
    return _panel(record, record.faults, scale, top, title(top, "Faults", "" if record.faults else "none"))


def foreign_faults(record: RunRecord, scale: Scale, top: float) -> tuple[Panel, int]:
    """Like `faults`, for those that the run observed but did not inject."""
    if not record.foreign_faults:
        return Panel(Markup(""), top), 0
    return _panel(record, record.foreign_faults, scale, top, title(top, "Faults not injected by this run"), is_foreign=True)


def shades(record: RunRecord, scale: Scale, top: float, bottom: float) -> Markup:
    """Shades the time in which each fault was in force. A line at each start separates faults that follow one another without a gap."""
    kinds = [*((band, family(band)) for band in record.faults), *((band, FOREIGN) for band in record.foreign_faults)]
    areas, starts = [], []
    # Longer faults are drawn first, so that they do not hide the shorter ones.
    for band, name in sorted(kinds, key=lambda each: each[0].start_ms - _end_ms(each[0], record.duration_ms)):
        x, width = scale.x(band.start_ms), scale.width(band.start_ms, _end_ms(band, record.duration_ms))
        areas.append(svg.box(x, top, max(width, WIDTH_MIN), bottom - top, f"shade {name}", 0))
        if width >= EDGED_WIDTH_MIN:
            starts.append(svg.line(x, top, x, bottom, f"onset {name}"))
    return svg.group(*areas, class_="shades") + svg.group(*starts)


def _end_ms(band: FaultBand, duration_ms: float) -> float:
    return duration_ms if band.end_ms is None else band.end_ms


def _panel(
    record: RunRecord, shown: Sequence[FaultBand], scale: Scale, top: float, heading: Markup, *, is_foreign: bool = False
) -> tuple[Panel, int]:
    rows = list(_rows(record.nodes, shown))
    drawn, y = [heading], top + TITLE
    for name, whole, bands in rows[:ROWS_MAX]:
        lines = _lines(bands, record.duration_ms)
        height = len(lines) * ROW
        drawn.append(svg.line(LEFT, y - 1, WIDTH, y - 1, "lane") + row_name(y, height, name, whole))
        for line in lines:
            for band in line:
                drawn.append(_band(band, scale, y, record.duration_ms, is_foreign=is_foreign))
                # The links of a row have the same faults, so an override by one of those faults applies to the whole row.
                drawn += [
                    _draw_interval(scale, y, each.start_ms, each.end_ms, "band overridden", f"overridden by {each.by.text}")
                    for each in overrides_of(band, bands, record.duration_ms)
                    if not is_foreign
                ]
            y += ROW
        y += GAP
    return Panel(svg.group(*drawn), y), max(0, len(rows) - ROWS_MAX)


def family(band: FaultBand) -> str:
    """Returns the colour family of a fault. A combined fault such as "jitter 5ms±1ms + drop 5%" takes the family of the part that comes
    first in `FAMILY`.
    """
    verbs = {band.kind, *(part.split(maxsplit=1)[0] for part in band.text.split(" + ") if band.kind == "mix" and part.strip())}
    return next((family for verb, family in FAMILY.items() if verb in verbs), "other")


def _rows(nodes: Sequence[str], shown: Sequence[FaultBand]) -> Iterator[tuple[str, str, list[FaultBand]]]:
    """Yields a (name, full description, faults) tuple for each row, first for nodes and then for links. Links share a row if they had the
    same faults throughout the run.
    """
    for node in nodes:
        if touching := [band for band in shown if node in band.nodes]:
            yield node, "", touching
    together: dict[tuple[str, ...], list[str]] = {}
    for link in [f"{one}>{two}" for one in (*nodes, CLIENT) for two in (*nodes, CLIENT) if one != two]:
        if touching := [band for band in shown if link in band.links]:
            together.setdefault(tuple(band.id for band in touching), []).append(link)
    bands = {band.id: band for band in shown}
    for ids, links in together.items():
        yield _links_name(links, len(nodes)), ", ".join(links), [bands[id] for id in ids]
    if others := [band for band in shown if not band.nodes and not band.links]:
        yield "cluster", "", others


def _links_name(links: Sequence[str], node_count: int) -> str:
    if len(links) == 1:
        return links[0]
    between_nodes = [link for link in links if CLIENT not in link.split(">")]
    if len(between_nodes) == len(links) == node_count * (node_count - 1):
        return "all links"
    ends = [set(link.split(">")) for link in links]
    if shared := set.intersection(*ends):
        if len(shared) == 2:
            return "<>".join(links[0].split(">"))
        return f"{len(links)} links of {min(shared)}"
    return counted(len(links), "link")


def _lines(bands: Sequence[FaultBand], duration_ms: float) -> list[list[FaultBand]]:
    """Distributes the faults of one row over several lines, so that faults that overlap in time are drawn one below another."""
    lines: list[list[FaultBand]] = []
    for band in sorted(bands, key=lambda band: band.start_ms):
        for line in lines:
            if (line[-1].planned_end_ms or _end_ms(line[-1], duration_ms)) <= band.start_ms:
                line.append(band)
                break
        else:
            lines.append([band])
    return lines


def _band(band: FaultBand, scale: Scale, y: float, duration_ms: float, *, is_foreign: bool) -> Markup:
    end_ms = _end_ms(band, duration_ms)
    lasted = f"from {format_duration(band.start_ms, 'precise')} for {format_duration(end_ms - band.start_ms, 'precise')}" + (
        "" if band.end_ms is not None else ", until the end"
    )
    touched = ", ".join(f"{name}: {count:,}" for name, count in band.touched.items()) or "no known effect"
    whole = "\n".join(filter(None, (band.text, lasted, "not injected by this run" if is_foreign else touched, band.ended_early)))
    label = f"{band.text}, ended early" if band.ended_early else band.text
    drawn = _draw_interval(scale, y, band.start_ms, end_ms, f"band {FOREIGN if is_foreign else family(band)}", label, whole)
    if band.planned_end_ms is not None:
        return _draw_interval(scale, y, end_ms, band.planned_end_ms, "band planned", f"planned, not in force: {band.text}", whole) + drawn
    return drawn


def _draw_interval(scale: Scale, y: float, start_ms: float, end_ms: float, class_: str, label: str, whole: str = "") -> Markup:
    x, width = scale.x(start_ms), scale.width(start_ms, end_ms)
    shown = fitting(visible(label), width)
    return element(
        "g",
        element("title", whole or f"{label}\nfrom {format_duration(start_ms, 'precise')} to {format_duration(end_ms, 'precise')}"),
        svg.box(x, y, max(width - 0.5, WIDTH_MIN), ROW - 2, class_, 2),
        svg.text(x + 4, y + 11.5, shown, "in-band") if shown else "",
    )


def roles(record: RunRecord, scale: Scale, top: float) -> Panel:
    if not record.roles:
        return Panel(Markup(""), top)
    drawn, y = [title(top, "Roles and terms")], top + TITLE
    for node in record.nodes:
        drawn.append(row_name(y, ROW, node))
        for each in record.roles.get(node, ()):
            label = f"term {each.term}" if each.state == "leader" else "" if each.state == "follower" else each.state
            start, end = format_duration(each.start_ms, "precise"), format_duration(each.end_ms, "precise")
            whole = f"{node}: {each.state}, term {each.term}\nfrom {start} to {end}"
            drawn.append(_draw_interval(scale, y, each.start_ms, each.end_ms, f"role {each.state}", label, whole))
        y += ROW + GAP
    return Panel(svg.group(*drawn), y)
