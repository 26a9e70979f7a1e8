"""Combines the histories of all nodes into the series for the four charts that dashboard.js draws. None marks a gap in a series."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from statistics import median_low
from typing import NamedTuple

from quorate.cluster.node.monitoring.activity import SLOT_COUNT, SLOT_MS, Activity, Point
from quorate.cluster.wire.meters import LATENCY_NS_BOUNDS

LATE_SLOTS_MAX = 2
"""The maximum number of time slots that the charts wait for a node whose data is late.

As long as no node is later than this, the charts end at the last time slot that all running nodes have recorded.
"""
SHOWN_SLOTS_MIN = 15
"""The shortest time axis, which leaves room for a few labels."""


class Series(NamedTuple):
    """One line of a chart, with one value for each time slot."""

    name: str
    color: int
    values: Sequence[float | None]
    is_dashed: bool = False


class Outage(NamedTuple):
    """A period in which some nodes recorded no data while other nodes were running. Its bounds are indexes into a `Series`."""

    nodes: list[str]
    first_index: int
    last_index: int


class Chart(NamedTuple):
    """One chart of the dashboard. `unit` selects the value format in dashboard.js. A nonzero `limit` is drawn as a horizontal line."""

    title: str
    caption: str
    unit: str
    end_ms: int
    outages: list[Outage]
    series: list[Series]
    limit: int = 0
    first_index: int = 0
    """The index at which the time axis starts, so that the data of a new cluster fills the chart."""

    def data(self) -> dict[str, object]:
        start = self.first_index
        return self._asdict() | {
            "step_ms": SLOT_MS,
            "series": [each._replace(values=each.values[start:])._asdict() for each in self.series],
            "outages": [Outage(nodes, first - start, last - start) for nodes, first, last in self.outages],
        }


class Histories:
    """A cache of the data points that each node has reported. The points are kept for ten minutes, even if the node stops or restarts."""

    def __init__(self) -> None:
        self._points: dict[str, dict[int, Point]] = {}
        self._last_slot = 0

    def update(self, nodes: Iterable[str], activities: Mapping[str, Activity], unix_ms: int) -> None:
        now = unix_ms // SLOT_MS
        self._points = {node: self._points.get(node, {}) for node in nodes}
        newest = [now]
        for node, activity in activities.items():
            shift = int((unix_ms - activity.unix_ms) / SLOT_MS)  # The node's clock may be wrong.
            self._points[node] |= {point.slot + shift: point for point in activity.points}
            newest += [point.slot + shift for point in activity.points[-1:]]
        self._last_slot = max(min(newest), now - LATE_SLOTS_MAX)
        for node, points in self._points.items():
            self._points[node] = {slot: points[slot] for slot in self._slots() if slot in points}

    def _slots(self) -> range:
        return range(self._last_slot - SLOT_COUNT + 1, self._last_slot + 1)

    def charts(self, quota_bytes: int) -> list[Chart]:
        slots, end_ms = self._slots(), self._last_slot * SLOT_MS
        by_slot = [[points[slot] for points in self._points.values() if slot in points] for slot in slots]

        def rates(name: str, color: int, count_of: Callable[[Point], int]) -> Series:
            values = [round(sum(count_of(each) * 1000 / each.duration_ms for each in points), 1) if points else None for points in by_slot]
            return Series(name, color, values)

        def latencies(name: str, color: int, buckets_of: Callable[[Point], Sequence[Sequence[int]]]) -> list[Series]:
            merged = [[bucket for point in points for bucket in buckets_of(point)] for points in by_slot]
            return [
                Series(f"{name} p99", color, [quantile_ms(buckets, 0.99) for buckets in merged]),
                Series(f"{name} p50", color, [quantile_ms(buckets, 0.5) for buckets in merged], is_dashed=True),
            ]

        # The median ignores a node that is stalled or catching up.
        entries = [median_low(each.entry_count * 1000 // each.duration_ms for each in points) if points else None for points in by_slot]
        requests = [
            rates("Writes", 0, lambda point: point.increase.write_count),
            rates("Reads", 1, lambda point: point.increase.read_count),
            rates("Other", 2, lambda point: point.increase.other_count),
            rates("Errors", -1, lambda point: point.increase.failed_count),
            Series("Log entries", 3, entries, is_dashed=True),
        ]
        latency = [*latencies("Write", 0, lambda point: point.write_latencies), *latencies("Read", 1, lambda point: point.read_latencies)]
        lags, sizes = [], []
        for color, (node, own) in enumerate(self._points.items()):
            reported = ([point.lags[node] for point in points if node in point.lags] for points in by_slot)
            lags.append(Series(node, color, [sum(parts) if parts else None for parts in reported]))
            sizes.append(Series(node, color, [own[slot].store_bytes if slot in own else None for slot in slots]))
        outages = list(_outages(lags))
        charts = [
            Chart("Requests", "per second, across all nodes", "rate", end_ms, outages, requests),
            Chart("Latency", "from arrival to response", "ms", end_ms, outages, latency),
            Chart("Replication lag", "committed entries that a node is missing", "count", end_ms, outages, lags),
            Chart(
                "Store size", "relative to the quota" if quota_bytes else "no quota is set", "bytes", end_ms, outages, sizes, quota_bytes
            ),
        ]
        first_index = min([SLOT_COUNT - SHOWN_SLOTS_MIN, *(index for index, points in enumerate(by_slot) if points)])
        return [chart._replace(first_index=first_index) for chart in charts]


def _outages(by_node: Sequence[Series]) -> Iterator[Outage]:
    """Yields the outages to highlight on the charts.

    Without highlighting, the overlapping lines of healthy nodes would hide a gap in one node's line. A gap of a single time slot is
    ignored, because it only indicates a late timer.
    """
    missing = [[each.name for each in by_node if each.values[index] is None] for index in range(SLOT_COUNT)]
    for nodes, run in groupby(range(SLOT_COUNT), missing.__getitem__):
        first, *rest = run
        if rest and 0 < len(nodes) < len(by_node):
            yield Outage(nodes, first, rest[-1])


def quantile_ms(buckets: Iterable[Sequence[int]], fraction: float) -> float | None:
    """Returns a latency quantile in milliseconds, or None if there were no requests.

    The value is interpolated within the histogram bucket that contains the quantile, as in Prometheus.
    """
    counts: Counter[int] = Counter()
    for index, count in buckets:
        counts[min(index, len(LATENCY_NS_BOUNDS) - 1)] += count
    rank = counts.total() * fraction
    for index, count in sorted(counts.items()):
        if rank <= count:
            lower = LATENCY_NS_BOUNDS[index - 1] if index else 0
            return round((lower + (LATENCY_NS_BOUNDS[index] - lower) * rank / count) / 1e6, 3)
        rank -= count
    return None
