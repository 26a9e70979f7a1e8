"""Draws throughput, latency (on a logarithmic scale), replica lag and memory as curves over the time axis.

If a run has more buckets than fit on the page, adjacent buckets are merged and the panel says so. Operation counts are summed, and the
worst latency and lag are drawn.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil, log10

from markupsafe import Markup

from quorate.testkit.chaos.record import BUCKET_MS, PROXY, Bucket, Ms, ResourceSample, RunRecord
from quorate.testkit.chaos.report.scale import LEFT, TITLE, WIDTH, Panel, Scale, line_through, title
from quorate.testkit.reports import svg
from quorate.testkit.reports.svg import element
from quorate.units import format_duration

BINS_MAX = 500
"""The maximum number of time bins. At this limit, each bin is about two pixels wide."""
HEIGHT = 84.0
LOWEST_MS = 0.1
DECADES_MAX = 5
"""The maximum number of powers of ten whose labels fit on the latency axis."""
COLOURS = 7
"""The number of distinct node colours. In larger clusters, the colours repeat."""
SAMPLES_MISSED = 3
"""The number of missed resource samples after which a curve is drawn with a gap. One late sample on a busy machine does not mean that the
process exited.
"""


@dataclass(slots=True)
class Bin:
    """Several adjacent time buckets that are merged into one data point."""

    at_ms: Ms
    acknowledged: int = 0
    failed: int = 0
    unknown: int = 0
    p50_ms: Ms | None = None
    p99_ms: Ms | None = None
    max_ms: Ms | None = None

    def add(self, bucket: Bucket) -> None:
        self.acknowledged += bucket.acknowledged
        self.failed += bucket.failed
        self.unknown += bucket.unknown
        for name in ("p50_ms", "p99_ms", "max_ms"):
            known = [ms for ms in (getattr(self, name), getattr(bucket, name)) if ms is not None]
            setattr(self, name, max(known, default=None))


@dataclass(frozen=True, slots=True)
class Bins:
    """The whole run divided into bins of equal length, including bins in which no operation returned."""

    length_ms: Ms
    all: list[Bin]

    @classmethod
    def of(cls, record: RunRecord) -> "Bins":
        buckets = ceil(record.duration_ms / BUCKET_MS)
        together = ceil(buckets / BINS_MAX)
        length_ms = together * BUCKET_MS
        made = [Bin(number * length_ms) for number in range(ceil(buckets / together))]
        for bucket in record.buckets:
            made[min(int(bucket.at_ms // length_ms), len(made) - 1)].add(bucket)
        return cls(length_ms, made)

    @property
    def aside(self) -> str:
        return "" if self.length_ms == BUCKET_MS else f"worst value per {format_duration(self.length_ms, 'precise')}"


def throughput(record: RunRecord, bins: Bins, scale: Scale, top: float) -> Panel:
    """Draws stacked throughput, with acknowledged operations at the bottom and failed and unknown ones above them."""
    per_second = 1000 / bins.length_ms
    highest = max((each.acknowledged + each.failed + each.unknown for each in bins.all), default=0) * per_second or 1.0
    base = top + TITLE + HEIGHT

    def y(count: float) -> float:
        return base - HEIGHT * count * per_second / highest

    def area(class_: str, upto: Callable[[Bin], int], since: Callable[[Bin], int]) -> Markup:
        outline = []
        for each in bins.all:
            if upto(each) > since(each):
                left, right = scale.x(each.at_ms), scale.x(each.at_ms + bins.length_ms)
                outline.append(f"M{left:.1f},{y(since(each)):.1f}V{y(upto(each)):.1f}H{right:.1f}V{y(since(each)):.1f}z")
        return element("path", d="".join(outline), class_=f"count {class_}")

    drawn = [
        title(top, "Operations per second", f"in intervals of {format_duration(bins.length_ms, 'precise')}"),
        _level(top + TITLE, f"{highest:,.0f}"),
        _level(base, "0"),
        area("ok", lambda each: each.acknowledged, lambda each: 0),
        area("fail", lambda each: each.acknowledged + each.failed, lambda each: each.acknowledged),
        area(
            "info",
            lambda each: each.acknowledged + each.failed + each.unknown,
            lambda each: each.acknowledged + each.failed,
        ),
    ]
    return Panel(svg.group(*drawn), base + 6)


def latency(record: RunRecord, bins: Bins, scale: Scale, top: float) -> Panel:
    known = [ms for each in bins.all for ms in (each.p50_ms, each.max_ms) if ms is not None]
    if not known:
        return Panel(Markup(""), top)
    low, high = (log10(max(ms, LOWEST_MS)) for ms in (min(known), max(known)))
    first, last = int(low // 1), max(ceil(high), int(low // 1) + 1)
    base = top + TITLE + HEIGHT

    def y(ms: Ms) -> float:
        return base - HEIGHT * (log10(max(ms, LOWEST_MS)) - first) / (last - first)

    def curve(class_: str, of: Callable[[Bin], Ms | None]) -> Markup:
        points = [None if (ms := of(each)) is None else (scale.x(each.at_ms + bins.length_ms / 2), y(ms)) for each in bins.all]
        return element("path", d=line_through(points), class_=f"curve {class_}")

    drawn = [title(top, "Latency of acknowledged operations", ", ".join(filter(None, ("logarithmic", bins.aside))))]
    drawn += [
        _level(y(10.0**power), format_duration(10.0**power, "precise"))
        for power in range(first, last + 1, ceil((last - first) / DECADES_MAX))
    ]
    drawn += [
        curve("max", lambda each: each.max_ms),
        curve("p99", lambda each: each.p99_ms),
        curve("p50", lambda each: each.p50_ms),
    ]
    return Panel(svg.group(*drawn), base + 6)


def lag(record: RunRecord, bins: Bins, scale: Scale, top: float) -> Panel:
    """Draws each node's commit lag over time. The lag is the number of entries between the node's commit index and the highest commit index
    reported so far.
    """
    if not any(record.progress.values()):
        return Panel(Markup(""), top)
    every = lags(record)
    behind = {node: _worst(steps, bins.length_ms) for node, steps in every.items()}
    thinned = sum(map(len, behind.values())) < sum(map(len, every.values()))
    highest = max((entries for steps in behind.values() for _, entries in steps), default=0)
    base = top + TITLE + HEIGHT * 0.75
    aside = "entries behind the most advanced node" + (f", worst value per {format_duration(bins.length_ms, 'precise')}" if thinned else "")
    drawn = [
        title(top, "Commit lag", aside),
        _level(top + TITLE, f"{highest:,}") if highest else Markup(""),
        _level(base, "0"),
    ]
    for number, node in enumerate(record.nodes):
        points = [(scale.x(ms), base - HEIGHT * 0.75 * entries / (highest or 1)) for ms, entries in behind.get(node, [])]
        drawn.append(element("path", d=line_through(points), class_=f"curve node-{number % COLOURS}"))
    return Panel(svg.group(*drawn), base + 6)


def lags(record: RunRecord) -> dict[str, list[tuple[Ms, int]]]:
    """Returns the (time, lag in entries) samples of each node."""
    commits = sorted((step.at_ms, step.commit) for steps in record.progress.values() for step in steps)
    times, highest, most = [], [], 0
    for at_ms, commit in commits:
        most = max(most, commit)
        times.append(at_ms)
        highest.append(most)
    return {
        node: [(step.at_ms, highest[bisect_right(times, step.at_ms) - 1] - step.commit) for step in steps]
        for node, steps in record.progress.items()
    }


def memory(record: RunRecord, scale: Scale, top: float) -> Panel:
    """Draws the memory of the nodes and the proxy. The client process is omitted because it accumulates the run record."""
    drawn_of = [name for name in (*record.nodes, PROXY) if record.held.get(name)]
    if not drawn_of:
        return Panel(Markup(""), top)
    highest = max(each.memory_mib for name in drawn_of for each in record.held[name])
    base = top + TITLE + HEIGHT * 0.75
    drawn = [title(top, "Memory", "resident, MiB"), _level(top + TITLE, f"{highest:,.0f}"), _level(base, "0")]
    for name in drawn_of:
        points = [(scale.x(each.at_ms), base - HEIGHT * 0.75 * each.memory_mib / highest) for each in record.held[name]]
        drawn.append(element("path", d=line_through(_with_breaks(record.held[name], points)), class_=f"curve node-{colour(record, name)}"))
    return Panel(svg.group(*drawn), base + 6)


def colour(record: RunRecord, process: str) -> int:
    """Returns the colour index of a process. The nodes get the first colours, and the proxy gets the next one."""
    return (record.nodes.index(process) if process in record.nodes else len(record.nodes)) % COLOURS


def _with_breaks(samples: Sequence[ResourceSample], points: Sequence[tuple[float, float]]) -> list[tuple[float, float] | None]:
    """Inserts a break into a curve wherever samples are missing."""
    usual_ms = min((later.at_ms - earlier.at_ms for earlier, later in pairwise(samples)), default=0.0)
    found: list[tuple[float, float] | None] = []
    for at, point in enumerate(points):
        if at and samples[at].at_ms - samples[at - 1].at_ms > SAMPLES_MISSED * usual_ms:
            found.append(None)
        found.append(point)
    return found


def _worst(steps: Sequence[tuple[Ms, int]], longest_ms: Ms) -> list[tuple[Ms, int]]:
    """Downsamples the lag curve by keeping the largest lag in each interval. The length of an interval is `longest_ms`."""
    kept: dict[int, tuple[Ms, int]] = {}
    for at_ms, entries in steps:
        number = int(at_ms // longest_ms)
        if number not in kept or kept[number][1] < entries:
            kept[number] = (at_ms, entries)
    return list(kept.values())


def _level(y: float, label: str) -> Markup:
    return svg.line(LEFT, y, WIDTH, y, "grid") + svg.text(LEFT - 10, y + 4, label, "tick", "end")
