"""The origins of this node's requests in one group, and when a request has waited too long.

An origin names one request for ever, and origins grow. So one origin stands for every request up to it, and a deadline costs a request
nothing.
"""

from collections import deque
from typing import Protocol

from quorate.protocols.core import COUNTER_MAX, Token, origin

PROPOSAL_MS_MAX = 30_000
"""A proposal that has neither committed nor been refused by then is reported uncertain; clients give up long before."""
DEPOSED_MS = 200
"""What a leader had proposed before it was deposed often commits under the next one, after a hand-over above all. Its callers wait so long
for that; then they are told that the outcome is uncertain, and retry at the new leader."""


class Incarnations(Protocol):
    """The durable count of this node's starts."""

    incarnation: int

    def next_incarnation(self) -> int: ...


class Origins:
    """Node number, incarnation and a counter, in one integer."""

    def __init__(self, incarnations: Incarnations, number: int, first_counter: int = 1) -> None:
        self._incarnations = incarnations
        self._set(number, first_counter)

    def _set(self, number: int, counter: int) -> None:
        self.number = number
        self._next = origin(number, self._incarnations.incarnation, counter)
        self._last = origin(number, self._incarnations.incarnation, COUNTER_MAX)

    def new(self) -> Token:
        """For one request; none is ever given twice."""
        token = self._next
        if token >= self._last:
            self._incarnations.next_incarnation()
            self._set(self.number, 1)
            token = self._next
        self._next = token + 1
        return token

    @property
    def newest(self) -> Token:
        """The one given last."""
        return self._next - 1

    def renumber(self, number: int) -> None:
        """The configuration gave this node another number. The counter goes on: the node may have had that number in this incarnation."""
        if number != self.number:
            self._set(number, self._next & COUNTER_MAX)


class Deadlines:
    """The ages of one replica's requests."""

    def __init__(self, now_ms: int) -> None:
        self._read_ms = now_ms
        self.passed_ms = 0
        """Since this was made. A clock that is set back does not stop the waiting from ending."""
        self._newest: deque[tuple[int, Token]] = deque()
        """At what time which origin was the newest."""
        self._deposed: tuple[int, Token] | None = None
        """When to stop waiting for what was proposed before this node was deposed, and the last such proposal."""

    def advance(self, now_ms: int, newest: Token) -> None:
        """It is `now_ms`, and this is the origin given last."""
        self.passed_ms += max(0, now_ms - self._read_ms)
        self._read_ms = now_ms
        if not self._newest or self._newest[-1][1] != newest:
            self._newest.append((self.passed_ms, newest))

    def depose(self, newest: Token) -> None:
        """This node no longer leads; everything up to this origin was proposed while it did."""
        self._deposed = self.passed_ms + DEPOSED_MS, newest

    def take_overdue(self) -> Token | None:
        """The last request that has waited for PROPOSAL_MS_MAX, once."""
        overdue = None
        while self._newest and self._newest[0][0] < self.passed_ms - PROPOSAL_MS_MAX:
            overdue = self._newest.popleft()[1]
        return overdue

    def take_deposed(self) -> Token | None:
        """The last proposal that has waited for DEPOSED_MS since this node was deposed, once."""
        if self._deposed is None or self._deposed[0] > self.passed_ms:
            return None
        deposed, self._deposed = self._deposed[1], None
        return deposed
