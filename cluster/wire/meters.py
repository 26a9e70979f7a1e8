"""Counts the requests that a node serves, and measures the latency of a subset of those requests.

Every request is counted, but only every nth request is timed, where n adapts to the load. Each timed request is weighted by the number of
requests since the previous timed request. The histogram therefore reflects the real load, while the cost of timing does not grow with the
load.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

LATENCY_NS_BOUNDS: Final = (*(step * 10**power for power in range(4, 9) for step in (10, 15, 20, 30, 50, 70)), 10**10)
"""The upper bounds of the histogram's buckets, from 0.1 ms to 10 s."""
TIMED_COUNT: Final = 500
"""The target number of timed requests between two calls of `Meter.adapt`. A sample of this size is enough to estimate the 99th
percentile.
"""
NEVER: Final = 1 << 62

WRITE_METHODS: Final = ("propose", "transactions_write", "topics_write")
READ_METHODS: Final = ("query",)
MONITORING_METHODS: Final = (
    "ping",
    "identity",
    "status",
    "status_of",
    "login",
    "can_relay",
    "relay",
    "serve_relayed",
    "drain_relayed",
    "dashboard_activity",
)
"""The methods that are not counted, so that an idle cluster still appears idle while it is being monitored."""
UNCOUNTED_METHODS: Final = (*MONITORING_METHODS, "propose_batch")
"""A batch is not counted either, because each of its writes is."""


class Meter:
    """The count and the latency histogram of one kind of request."""

    __slots__ = ("_adapted_count", "_now_ns", "_stride", "_timed_count", "bucket_counts", "count", "next_timed_count", "sum_ns")

    def __init__(self, now_ns: Callable[[], int], *, is_timed: bool = True) -> None:
        self.count = 0
        self.next_timed_count = 1 if is_timed else NEVER
        """The value of `count` at which the next request is timed. The caller increments `count` for each request, and calls `start` when
        `count` reaches this value.
        """
        self.bucket_counts = [0] * (len(LATENCY_NS_BOUNDS) + 1)
        self.sum_ns = 0
        self._now_ns = now_ns
        self._stride = 1
        self._timed_count = 0
        self._adapted_count = 0

    def start(self) -> Timing:
        """Starts timing the request that has just been counted."""
        weight, self._timed_count = self.count - self._timed_count, self.count
        self.next_timed_count = self.count + self._stride
        return Timing(self, self._now_ns(), weight)

    def stop(self, timing: Timing) -> None:
        elapsed_ns = self._now_ns() - timing.started_ns
        self.bucket_counts[bisect_left(LATENCY_NS_BOUNDS, elapsed_ns)] += timing.weight
        self.sum_ns += elapsed_ns * timing.weight

    def adapt(self) -> None:
        """Adjusts the sampling interval according to the load since the last call. The interval is always an odd number of requests, so
        that the timed request is not always at the same position in a batch.
        """
        self._stride = (self.count - self._adapted_count) // TIMED_COUNT | 1
        self._adapted_count = self.count
        self.next_timed_count = self._timed_count + self._stride


class Timing(NamedTuple):
    """A request that is being timed. It represents `weight` requests in the histogram."""

    meter: Meter
    started_ns: int
    weight: int


class RequestMeters:
    """The request counters and latency histograms of one node. Only reads and writes are timed, because some other requests block by
    design.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.writes = Meter(now_ns)
        self.reads = Meter(now_ns)
        self.others = Meter(now_ns, is_timed=False)
        self.failed_count = 0
        self.by_method: dict[str, Meter] = {}

    def measure(self, methods: Iterable[str]) -> None:
        """Assigns a meter to each of these methods."""
        timed = dict.fromkeys(WRITE_METHODS, self.writes) | dict.fromkeys(READ_METHODS, self.reads)
        self.by_method.update({name: timed.get(name, self.others) for name in methods if name not in UNCOUNTED_METHODS})
