"""Decides when a silent member is suspected, how long it stays suspect, and how much a node extends its timeouts when it is unhealthy.

Sources: Lifeguard, sections IV.A and IV.B; Hayashibara and others, "The phi Accrual Failure Detector" (2004).
"""

from collections import deque
from math import ceil, erfc, inf, log, log10, sqrt
from statistics import fmean, pstdev

AWARENESS_MAX = 7


def suspicion_ms(multiplier: int, members: int, probe_ms: int) -> int:
    """Returns the minimum suspicion timeout. It scales with log N, the number of rounds that an update needs to reach all members."""
    return multiplier * int(max(1.0, log10(max(1, members))) * 1000) * probe_ms // 1000


def remaining_ms(confirmations: int, wanted: int, elapsed_ms: int, min_ms: int, max_ms: int) -> int:
    """Returns the time that remains until a suspected member is declared dead. Each confirmation of the suspicion moves the timeout from
    its maximum towards its minimum.
    """
    part = log(confirmations + 1) / log(wanted + 1) if wanted else 1.0
    return max(min_ms, int(max_ms - part * (max_ms - min_ms))) - elapsed_ms


def transmissions_max(multiplier: int, members: int) -> int:
    """Returns how many times each node retransmits an update, so that it reaches all members with high probability."""
    return multiplier * ceil(log10(members + 1))


class Suspicion:
    """The suspicion timer for one incarnation of one member. `wanted` is the number of confirmations that reduce the timeout to its
    minimum.
    """

    def __init__(self, now_ms: int, by: str, *, wanted: int, min_ms: int, max_ms: int) -> None:
        self._began_ms = now_ms
        self._by = {by}
        self._wanted = wanted
        self._min_ms, self._max_ms = min_ms, max_ms

    def confirm(self, by: str) -> bool:
        """Records a confirmation. Returns False if that node has already confirmed, or if there are already enough confirmations."""
        if by in self._by or len(self._by) > self._wanted:
            return False
        self._by.add(by)
        return True

    def is_over(self, now_ms: int) -> bool:
        return remaining_ms(len(self._by) - 1, self._wanted, now_ms - self._began_ms, self._min_ms, self._max_ms) <= 0


class Awareness:
    """The local health score from Lifeguard.

    The score is 0 while this node receives the expected responses. The node's timeouts are multiplied by the score plus one.
    """

    def __init__(self) -> None:
        self.score = 0

    def change(self, by: int) -> None:
        self.score = min(AWARENESS_MAX, max(0, self.score + by))

    def stretch(self, ms: int) -> int:
        return ms * (self.score + 1)


INTERVALS_MAX = 200
"""The number of measured heartbeat intervals to keep. The sample is large enough to represent the network's delays, and small enough to
adapt to changes.
"""


class PhiAccrual:
    """A phi accrual failure detector for one member. `expected_ms` is the assumed heartbeat interval until there are measurements."""

    def __init__(self, now_ms: int, expected_ms: int) -> None:
        self._last_ms, self._number = now_ms, 0
        self._deviation_ms_min = expected_ms / 4
        """A lower bound on the standard deviation of the heartbeat intervals. Without it, one late heartbeat after many regular ones would
        be treated as a failure.
        """
        self._intervals_ms = deque([expected_ms], INTERVALS_MAX)

    def record_heartbeat(self, now_ms: int, number: int) -> bool:
        """Records a heartbeat. Returns False for an old heartbeat, which does not show that the member is still alive."""
        if number <= self._number:
            return False
        self._intervals_ms.append(now_ms - self._last_ms)
        self._last_ms, self._number = now_ms, number
        return True

    def phi(self, now_ms: int) -> float:
        """Returns phi, the suspicion level. It is 1 if a live member has a 10% chance of being silent for this long, 2 for a 1% chance, and
        so on.
        """
        deviation_ms = max(self._deviation_ms_min, pstdev(self._intervals_ms))
        late = (now_ms - self._last_ms - fmean(self._intervals_ms)) / deviation_ms
        chance = erfc(late / sqrt(2)) / 2
        return -log10(chance) if chance else inf
