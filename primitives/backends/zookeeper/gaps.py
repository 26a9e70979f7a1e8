"""Records which sequence numbers of one ZooKeeper queue belong to deleted nodes.

A deleted node never reappears, so the information in a `Gaps` object stays true. The information can safely be stored, lost, truncated and
merged in any order.
"""

import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple


class Gap(NamedTuple):
    start: int
    end: int
    """The first sequence number after the gap."""


@dataclass(slots=True)
class Gaps:
    folder_id: int
    """The czxid of the queue's parent node. If the parent is deleted and created again, the sequence numbers restart."""
    foreign_count: int = 0
    """How many of the oldest foreign nodes are known to be deleted. The name of a foreign node cannot be derived from its sequence number
    (see queue.py).
    """
    ranges: list[Gap] = field(default_factory=list)
    """The gaps in ascending order. They are never adjacent."""

    def add(self, start: int, end: int) -> None:
        """Records that the nodes in a range of sequence numbers are deleted. The range includes `start` and excludes `end`."""
        if start < end:
            low = bisect_left(self.ranges, start, key=attrgetter("end"))
            high = bisect_right(self.ranges, end, key=attrgetter("start"))
            if low < high:
                start, end = min(start, self.ranges[low].start), max(end, self.ranges[high - 1].end)
            self.ranges[low:high] = [Gap(start, end)]

    def descending(self, below: int) -> Iterator[int]:
        """Yields the sequence numbers of the nodes that may still exist, in descending order. `below` is the exclusive upper bound."""
        for gap in reversed([Gap(0, 0), *self.ranges]):
            yield from range(below - 1, gap.end - 1, -1)
            below = min(below, gap.start)

    @property
    def lowest(self) -> int:
        """The smallest sequence number whose node may still exist."""
        return self.ranges[0].end if self.ranges and self.ranges[0].start == 0 else 0

    def encode(self, count_max: int) -> bytes:
        """Serializes the first gap and up to `count_max` of the other gaps, preferring the longest ones."""
        longest = sorted(self.ranges[1:], key=lambda gap: gap.start - gap.end)[:count_max]
        stored = {"folder": self.folder_id, "foreign": self.foreign_count, "gone": self.ranges[:1] + sorted(longest)}
        return json.dumps(stored, separators=(",", ":")).encode()

    def merge(self, data: bytes | None) -> None:
        """Adds the gaps from `data`, which `encode` produced. Data that is malformed or describes another queue is ignored."""
        try:
            stored = json.loads(data or b"{}")
            folder_id, foreign_count = stored["folder"], int(stored["foreign"])
            ranges = [Gap(max(0, int(start)), int(end)) for start, end in stored["gone"]]
        except ValueError, TypeError, LookupError, OverflowError, RecursionError:
            return
        if folder_id == self.folder_id:
            self.foreign_count = max(self.foreign_count, foreign_count)
            for gap in ranges:
                self.add(*gap)
