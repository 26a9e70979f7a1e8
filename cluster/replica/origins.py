"""Assigns unique tokens to this node's requests in one group, and detects requests that have waited too long.

Each token is stored in the request's log entry as `Entry.origin`. A token is never reused, and tokens increase over time. A single token
can therefore represent a request and all earlier requests, so deadlines do not have to be tracked for each request.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from quorate.protocols.core import COUNTER_MAX, Token, origin

PROPOSAL_MS_MAX: Final = 30_000
"""The time after which a proposal that was neither committed nor refused is reported as uncertain. Clients time out long before this."""
TRANSFER_MS_MAX: Final = 600_000
"""The timeout of a proposal while entries are on their way over a slow link. A client's retry would add the same data to that link."""
DEPOSED_MS: Final = 200
"""How long a deposed leader keeps waiting for its pending proposals.

These proposals often commit under the next leader, especially after a leadership transfer. If a proposal is still pending after this time,
its caller gets an `Uncertain` error and retries on the new leader.
"""


class Incarnations(Protocol):
    """A durable counter of the number of times that this node has started."""

    incarnation: int

    def next_incarnation(self) -> int: ...


class Origins:
    """Generates unique request tokens. Each token packs the node's numeric ID, its incarnation and a counter into one integer."""

    def __init__(self, incarnations: Incarnations, number: int, first_counter: int = 1) -> None:
        self._incarnations = incarnations
        self._set(number, first_counter)

    def _set(self, number: int, counter: int) -> None:
        self.number = number
        self._next = origin(number, self._incarnations.incarnation, counter)
        self._last = origin(number, self._incarnations.incarnation, COUNTER_MAX)

    def new(self) -> Token:
        """Returns a new request token. No token is ever issued twice."""
        token = self._next
        if token >= self._last:
            self._incarnations.next_incarnation()
            self._set(self.number, 1)
            token = self._next
        self._next = token + 1
        return token

    @property
    def newest(self) -> Token:
        """The most recently issued request token."""
        return self._next - 1

    def renumber(self, number: int) -> None:
        """Changes the numeric node ID that new tokens contain.

        The counter within the tokens is not reset. The node might have used the same ID earlier in this incarnation, so a reset could
        repeat a token.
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
        """Pairs of elapsed time and the newest request token at that time, oldest first."""
        self._deposed: tuple[int, Token] | None = None
        """A pair that is set when this node loses leadership: the deadline for its pending proposals, and the token of the last such
        proposal.
        """

    def advance(self, now_ms: int, newest: Token) -> None:
        """Advances the time to `now_ms`. `newest` is the most recently issued request token."""
        self.passed_ms += max(0, now_ms - self._read_ms)
        self._read_ms = now_ms
        if not self._newest or self._newest[-1][1] != newest:
            self._newest.append((self.passed_ms, newest))

    def depose(self, newest: Token) -> None:
        """Records that this node has lost leadership. `newest` is the token of the last request that the node proposed as the leader."""
        self._deposed = self.passed_ms + DEPOSED_MS, newest

    def take_overdue(self, is_transferring: Callable[[], bool] = bool) -> Token | None:
        """Returns the token of the newest request that is older than `PROPOSAL_MS_MAX`, or None if there is no such request.

        Each token is returned only once.
        """
        overdue = None
        while self._newest and self._newest[0][0] < self.passed_ms - PROPOSAL_MS_MAX:
            if is_transferring() and self._newest[0][0] >= self.passed_ms - TRANSFER_MS_MAX:
                break
            overdue = self._newest.popleft()[1]
        return overdue

    def take_deposed(self) -> Token | None:
        """Returns the token of the last proposal that this node made as the leader, if the node lost leadership at least `DEPOSED_MS` ago.

        The token is returned only once. All other calls return None.
        """
        if self._deposed is None or self._deposed[0] > self.passed_ms:
            return None
        deposed, self._deposed = self._deposed[1], None
        return deposed
