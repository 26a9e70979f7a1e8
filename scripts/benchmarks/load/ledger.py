"""Tracks the values that each key could hold after a set of writes, so that the values read back at the end can be checked.

The rule follows from linearizability. A write can be the last write to its key unless another acknowledged write began after it ended. A
write with an unknown outcome might still take effect at any later time, so its value remains possible forever.
"""

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

REFUSED = -inf
"""The sentinel end time for a write that definitely did not take effect."""
UNCERTAIN = inf
"""The sentinel end time for a write that might have taken effect, or might still do so."""


class Write(NamedTuple):
    """One write, with its key number, value, start time and end time."""

    key: int
    value: bytes
    begun: float
    ended: float


class Ledger:
    """Tracks the values that each key could hold, given the recorded writes."""

    def __init__(self) -> None:
        self._possible: dict[int, set[bytes]] = {}
        self._uncertain: dict[int, set[bytes]] = {}
        self.acknowledged_count = 0

    @property
    def keys(self) -> list[int]:
        return sorted(self._possible)

    @property
    def uncertain_count(self) -> int:
        return sum(map(len, self._uncertain.values()))

    def settle(self, writes: Iterable[Write]) -> None:
        """Records a batch of finished writes. Every write in the batch must have begun after all previously recorded writes ended."""
        writes = list(writes)
        latest: dict[int, float] = {}
        for write in writes:
            if REFUSED < write.ended < UNCERTAIN:
                self.acknowledged_count += 1
                latest[write.key] = max(write.begun, latest.get(write.key, REFUSED))
        for number in latest:
            self._possible[number] = set(self._uncertain.get(number, ()))
        for write in writes:
            if write.ended == UNCERTAIN:
                self._uncertain.setdefault(write.key, set()).add(write.value)
                self._possible.setdefault(write.key, set()).add(write.value)
            elif write.ended > REFUSED and write.ended >= latest[write.key]:
                self._possible[write.key].add(write.value)

    def explains(self, number: int, value: bytes | None) -> bool:
        """Returns True if `value` is a possible value of the key, given the recorded writes."""
        return value in self._possible[number]
