"""Count-based and time-based sliding windows, which count recent calls, failures and slow calls.

A success is added without the state lock, because CPython does not switch threads within the increment of a counter.

Relies on internals of Python: the GIL; free-threaded builds are refused at import. This shares counters and packers without locks. Tested
by tests/smoke/test_platforms.py.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from quorate.primitives.threads import STATE_LOCK

SLICES = 10
"""The number of slices in a time window. The window advances by one slice at a time."""


class Counts(NamedTuple):
    """The total, failed and slow call counts of a sliding window."""

    calls: int
    failed: int
    slow: int


class CallWindow:
    """A sliding window that covers a fixed number of recent calls (`size`).

    The window stores only the sequence numbers of failed and slow calls, so a success is recorded by incrementing a single counter.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self.made = 0
        """The number of calls since the window was created."""
        self._failed = deque[int](maxlen=size)
        self._slow = deque[int](maxlen=size)

    def __str__(self) -> str:
        return f"the last {min(self.made, self._size)} calls"

    def add(self, *, failed: bool = False, slow: bool = False) -> None:
        self.made += 1
        if failed:
            self._failed.append(self.made)
        if slow:
            self._slow.append(self.made)

    def count(self) -> Counts:
        with STATE_LOCK:
            for numbers in (self._failed, self._slow):
                while numbers and numbers[0] <= self.made - self._size:
                    numbers.popleft()
            return Counts(min(self.made, self._size), len(self._failed), len(self._slow))


class TimeWindow:
    """A sliding window of the calls in the last `period_ns` nanoseconds. It advances in steps of one tenth of the period."""

    def __init__(self, period_ns: int, now: Callable[[], int]) -> None:
        self._period_ns = period_ns
        self._slice_ns = max(1, period_ns // SLICES)
        self._now = now
        self._slices = deque[tuple[int, list[int]]]()
        """The end time and the counts [calls, failed, slow] of each slice."""
        self._last = [0, 0, 0]
        self._last_ends_ns = 0

    def __str__(self) -> str:
        return f"{self.count().calls} calls in {self._period_ns / 1e9:g} s"

    def add(self, *, failed: bool = False, slow: bool = False) -> None:
        if self._now() >= self._last_ends_ns:
            self._begin_slice()
        counts = self._last
        counts[0] += 1
        if failed:
            counts[1] += 1
        if slow:
            counts[2] += 1

    def count(self) -> Counts:
        calls = failed = slow = 0
        with STATE_LOCK:
            self._forget()
            for _, counts in self._slices.copy():
                calls += counts[0]
                failed += counts[1]
                slow += counts[2]
        return Counts(calls, failed, slow)

    def _begin_slice(self) -> None:
        with STATE_LOCK:
            ends_ns = (self._now() // self._slice_ns + 1) * self._slice_ns
            if ends_ns > self._last_ends_ns:  # Otherwise another thread has already started the slice.
                self._last = [0, 0, 0]
                self._last_ends_ns = ends_ns
                self._slices.append((ends_ns, self._last))
                self._forget()

    def _forget(self) -> None:
        """Drops the time slices that have left the window. The current slice and the nine previous slices are kept."""
        oldest_ns = self._now() - (SLICES - 1) * self._slice_ns
        while self._slices and self._slices[0][0] <= oldest_ns:
            self._slices.popleft()


Window = CallWindow | TimeWindow
