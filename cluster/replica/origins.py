"""The origins of this node's requests in one group: each names one request for ever, and grows from one to the next."""

from typing import Protocol

from quorate.protocols.core import COUNTER_MAX, Token, origin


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
