"""Assigns origins to this node's requests in one group, and detects requests that have waited too long.

An origin identifies one request forever, and origins increase. One origin can therefore represent all requests up to it, so deadlines add
no cost per request.
"""

from collections import deque
from typing import Protocol

from quorate.protocols.core import COUNTER_MAX, Token, origin

PROPOSAL_MS_MAX = 30_000
"""The time after which a proposal that was neither committed nor refused is reported as uncertain. Clients time out long before this."""
DEPOSED_MS = 200
"""How long a deposed leader's proposals keep waiting. They often commit under the next leader, especially after a leadership transfer.
Their callers are then told that the outcome is uncertain, and retry on the new leader.
"""


class Incarnations(Protocol):
    """The durable count of how often this node has started."""

    incarnation: int

    def next_incarnation(self) -> int: ...


class Origins:
    """Generates origins, each of which packs the node number, the incarnation and a counter into one integer."""

    def __init__(self, incarnations: Incarnations, number: int, first_counter: int = 1) -> None:
        self._incarnations = incarnations
        self._set(number, first_counter)

    def _set(self, number: int, counter: int) -> None:
        self.number = number
        self._next = origin(number, self._incarnations.incarnation, counter)
        self._last = origin(number, self._incarnations.incarnation, COUNTER_MAX)

    def new(self) -> Token:
        """Returns a new origin. No origin is ever issued twice."""
        token = self._next
        if token >= self._last:
            self._incarnations.next_incarnation()
            self._set(self.number, 1)
            token = self._next
        self._next = token + 1
        return token

    @property
    def newest(self) -> Token:
        """The most recently issued origin."""
        return self._next - 1

    def renumber(self, number: int) -> None:
        """Switches to a new node number. The counter is not reset, because the node may have had that number earlier in this
        incarnation.
        """
        if number != self.number:
            self._set(number, self._next & COUNTER_MAX)


class Deadlines:
    """Tracks the ages of one replica's requests."""

    def __init__(self, now_ms: int) -> None:
        self._read_ms = now_ms
        self.passed_ms = 0
        """The time elapsed since this object was created. It never decreases, so deadlines still expire if the clock is set back."""
        self._newest: deque[tuple[int, Token]] = deque()
        """The newest origin at each point in time."""
        self._deposed: tuple[int, Token] | None = None
        """The deadline for the proposals made before this node was deposed, and the last of those proposals."""

    def advance(self, now_ms: int, newest: Token) -> None:
        """Advances the time to `now_ms`. `newest` is the most recently issued origin."""
        self.passed_ms += max(0, now_ms - self._read_ms)
        self._read_ms = now_ms
        if not self._newest or self._newest[-1][1] != newest:
            self._newest.append((self.passed_ms, newest))

    def depose(self, newest: Token) -> None:
        """Records that this node has lost leadership. All origins up to `newest` were proposed while it was the leader."""
        self._deposed = self.passed_ms + DEPOSED_MS, newest

    def take_overdue(self) -> Token | None:
        """Returns the last request that has waited for PROPOSAL_MS_MAX, if any. Each request is returned only once."""
        overdue = None
        while self._newest and self._newest[0][0] < self.passed_ms - PROPOSAL_MS_MAX:
            overdue = self._newest.popleft()[1]
        return overdue

    def take_deposed(self) -> Token | None:
        """Returns the last proposal of the lost term once DEPOSED_MS has passed. It is returned only once."""
        if self._deposed is None or self._deposed[0] > self.passed_ms:
            return None
        deposed, self._deposed = self._deposed[1], None
        return deposed
