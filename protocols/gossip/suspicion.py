"""Decides when a silent member is suspected, how long it stays suspect, and how far a node trusts its own health.

Sources: Lifeguard, sections IV.A and IV.B; Hayashibara and others, "The phi Accrual Failure Detector" (2004).
"""

from collections import deque
from math import ceil, erfc, inf, log, log10, sqrt
from statistics import fmean, pstdev

AWARENESS_MAX = 7


def suspicion_ms(multiplier: int, members: int, probe_ms: int) -> int:
    """The least time in which a suspected member can answer: news takes log N rounds to reach everybody."""
    return multiplier * int(max(1.0, log10(max(1, members))) * 1000) * probe_ms // 1000


def remaining_ms(confirmations: int, wanted: int, elapsed_ms: int, min_ms: int, max_ms: int) -> int:
    """How long it stays suspect from now on. Each member that confirms the suspicion shortens it, from the maximum to the minimum."""
    part = log(confirmations + 1) / log(wanted + 1) if wanted else 1.0
    return max(min_ms, int(max_ms - part * (max_ms - min_ms))) - elapsed_ms


def transmissions_max(multiplier: int, members: int) -> int:
    """How often each node passes a piece of news on, so that it reaches all with a high probability."""
    return multiplier * ceil(log10(members + 1))


class Suspicion:
    """Of one member, in one incarnation. `wanted`: confirmations after which the minimum is enough."""

    def __init__(self, now_ms: int, by: str, *, wanted: int, min_ms: int, max_ms: int) -> None:
        self._began_ms = now_ms
        self._by = {by}
        self._wanted = wanted
        self._min_ms, self._max_ms = min_ms, max_ms

    def confirm(self, by: str) -> bool:
        """Somebody suspects it too; False if that one has said so before, or enough have."""
        if by in self._by or len(self._by) > self._wanted:
            return False
        self._by.add(by)
        return True

    def is_over(self, now_ms: int) -> bool:
        return remaining_ms(len(self._by) - 1, self._wanted, now_ms - self._began_ms, self._min_ms, self._max_ms) <= 0


class Awareness:
    """0 if this node gets the answers that it should; each step up makes it wait that much longer for others."""

    def __init__(self) -> None:
        self.score = 0

    def change(self, by: int) -> None:
        self.score = min(AWARENESS_MAX, max(0, self.score + by))

    def stretch(self, ms: int) -> int:
        return ms * (self.score + 1)


INTERVALS_MAX = 200
"""Enough to know the network, few enough to follow it when it changes."""


class PhiAccrual:
    """`expected_ms`: between two heartbeats, until it has seen some."""

    def __init__(self, now_ms: int, expected_ms: int) -> None:
        self._last_ms, self._number = now_ms, 0
        self._deviation_ms_min = expected_ms / 4
        """So that a network which is very regular for a while does not make one late heartbeat a death."""
        self._intervals_ms = deque([expected_ms], INTERVALS_MAX)

    def hear(self, now_ms: int, number: int) -> bool:
        """A heartbeat; False if it is none that is new, and says nothing about whether the member lives now."""
        if number <= self._number:
            return False
        self._intervals_ms.append(now_ms - self._last_ms)
        self._last_ms, self._number = now_ms, number
        return True

    def phi(self, now_ms: int) -> float:
        """1 if a living member would be silent for so long once in 10 times, 2 once in 100, and so on."""
        deviation_ms = max(self._deviation_ms_min, pstdev(self._intervals_ms))
        late = (now_ms - self._last_ms - fmean(self._intervals_ms)) / deviation_ms
        chance = erfc(late / sqrt(2)) / 2
        return -log10(chance) if chance else inf
