"""Combines the histories of all nodes into the series for the four charts that dashboard.js draws. None marks a gap in a series."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from quorate.cluster.dashboard.incidents import FaultHistory, Incident, outages, was_reached
from quorate.cluster.node.monitoring.activity import SLOT_COUNT, SLOT_MS, Activity, Point
from quorate.cluster.wire.meters import LATENCY_NS_BOUNDS

LATE_SLOTS_MAX = 2
"""The maximum number of time slots that the charts wait for a node whose data is late.

As long as no node is later than this, the charts end at the last time slot that all running nodes have recorded.
"""
SHOWN_SLOTS_MIN = 15
"""The shortest time axis, which leaves room for a few labels."""
LOST_SLOTS_MIN = 5
"""The number of missing points from which a node's history counts as lost. Peers take a few slots to notice that a node has stopped."""


class Series(NamedTuple):
    """One line of a chart, with one value for each time slot."""

    name: str
    color: int
    values: Sequence[float | None]
    is_dashed: bool = False


class Chart(NamedTuple):
    """One chart of the dashboard. `unit` selects the value format in dashboard.js. A nonzero `limit` is drawn as a horizontal line."""

    title: str
    caption: str
    unit: str
    end_ms: int
    incidents: list[Incident]
    series: list[Series]
    limit: int = 0
    first_index: int = 0
    """The index at which the time axis starts, so that the data of a new cluster fills the chart."""

    def data(self) -> dict[str, object]:
        start = self.first_index
        return self._asdict() | {
            "step_ms": SLOT_MS,
            "series": [each._replace(values=each.values[start:])._asdict() for each in self.series],
            "incidents": [each._asdict() for each in self.incidents],
        }


class Histories:
    """A cache of the data points that each node has reported. The points are kept for ten minutes, even if the node stops or restarts."""

    def __init__(self) -> None:
        self._points: dict[str, dict[int, Point]] = {}
        self._last_slot = 0
        self.faults = FaultHistory()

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

    def incidents(self) -> list[Incident]:
        """Returns the faults and outages of the last ten minutes, in the order in which they began."""
        return sorted([*self.faults, *outages(self._points, self._slots())], key=lambda each: each.start_ms)

    def incomplete(self) -> list[str]:
        """Returns the nodes that were running in a period for which their points are lost."""
        return [
            node
            for node, own in self._points.items()
            if sum(bool(was_reached(self._points, node, slot)) for slot in self._slots() if slot not in own) >= LOST_SLOTS_MIN
        ]

    def _lacks_server(self, slot: int, points: Sequence[Point]) -> bool:
        """Returns True if the logs grew through writes that a node with lost points served. A rate of 0 would look like an outage."""
        if any(each.increase.write_count for each in points) or not any(each.entry_count for each in points):
            return False
        return any(slot not in own and was_reached(self._points, node, slot) for node, own in self._points.items())

    def charts(self, quota_bytes: int) -> list[Chart]:
        slots, end_ms = self._slots(), self._last_slot * SLOT_MS
        by_slot = [[points[slot] for points in self._points.values() if slot in points] for slot in slots]

        served = [() if self._lacks_server(slot, points) else points for slot, points in zip(slots, by_slot)]

        def rates(name: str, color: int, count_of: Callable[[Point], int]) -> Series:
            values = [round(sum(count_of(each) * 1000 / each.duration_ms for each in points), 1) if points else None for points in served]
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
            # A node that is cut off reports no lag, because it does not learn of new commits.
            is_cut_off = (was_reached(self._points, node, slot) is False for slot in slots)
            lags.append(Series(node, color, [sum(parts) if parts and not is_cut else None for parts, is_cut in zip(reported, is_cut_off)]))
            sizes.append(Series(node, color, [own[slot].store_bytes if slot in own else None for slot in slots]))
        marked = self.incidents()
        charts = [
            Chart("Requests", "per second, across all nodes", "rate", end_ms, marked, requests),
            Chart("Latency", "from arrival to response", "ms", end_ms, marked, latency),
            Chart("Replication lag", "committed entries that a node is missing", "count", end_ms, marked, lags),
            Chart("Store size", "relative to the quota" if quota_bytes else "no quota is set", "bytes", end_ms, marked, sizes, quota_bytes),
        ]
        first_index = min([SLOT_COUNT - SHOWN_SLOTS_MIN, *(index for index, points in enumerate(by_slot) if points)])
        return [chart._replace(first_index=first_index) for chart in charts]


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
