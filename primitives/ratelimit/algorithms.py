"""What of a stream of requests is let through: the algorithms, as functions of integer time.

The rules: a refusal uses nothing up; `wait` is exact, so that what is refused a tick before is let through then; a state is small, except
for a sliding log's, and says nothing any more `memory` ticks after it was made.

Most of them count in units of a tick divided by `count`, in which a request costs `period`: all numbers are whole, and nothing is rounded.
"""

from abc import ABC, abstractmethod
from collections import deque
from copy import copy
from itertools import takewhile
from math import gcd
from typing import Generic, TypeVar

S = TypeVar("S")

COLD_FACTOR = 3
"""A limit that warms up begins at its rate divided by this, as in Guava."""


class Algorithm(ABC, Generic[S]):
    """`count` in a `period` of so many ticks. The state of a key that nobody has used, or not for long, is None."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        self.count = count
        self.period = period
        self.burst = burst
        """The largest cost that is ever let through."""
        self.memory = period
        self.worst = 2 * count - 1
        """The most that gets through in one period, wherever it begins."""

    @abstractmethod
    def take(self, state: S | None, now: int, cost: int) -> S | None:
        """The state after it, or None if it is refused."""

    @abstractmethod
    def remaining(self, state: S | None, now: int) -> int:
        """The largest cost that would be let through."""

    @abstractmethod
    def wait(self, state: S | None, now: int, cost: int) -> int:
        """Ticks until so much is let through, if nobody else comes. `cost` is at most `burst`."""

    @abstractmethod
    def reset(self, state: S | None, now: int) -> int:
        """Ticks until it is as if nobody had used it."""


class Meter(Algorithm[S]):
    """What is used runs off evenly. The three ways to keep the books on it let the same through."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.worst = count + burst - 1
        # In lowest terms the count is nearly always 1, and then there is nothing to multiply.
        shared = gcd(count, period)
        self.count, self.period = count // shared, period // shared
        self.full = burst * self.period
        self.memory = -(-self.full // self.count)

    @abstractmethod
    def used(self, state: S | None, now: int) -> int:
        """Up to `full`."""

    def remaining(self, state: S | None, now: int) -> int:
        return (self.full - self.used(state, now)) // self.period

    def wait(self, state: S | None, now: int, cost: int) -> int:
        return max(0, -((self.full - self.used(state, now) - cost * self.period) // self.count))

    def reset(self, state: S | None, now: int) -> int:
        return -(-self.used(state, now) // self.count)


class Gcra(Meter[int]):
    """The generic cell rate algorithm (ITU-T I.371): one number, the time at which all that is used will have run off."""

    def take(self, state: int | None, now: int, cost: int) -> int | None:
        if self.count != 1:
            now *= self.count
        if state is None or state < now:
            state = now
        state += self.period if cost == 1 else cost * self.period
        return state if state - now <= self.full else None

    def used(self, state: int | None, now: int) -> int:
        return max(0, (state or 0) - now * self.count)

    def divided(self, parts: int) -> "Gcra":
        """Returns one of `parts` equal shares of this limit. It counts in the same unit, so existing states stay valid."""
        share = copy(self)
        share.burst, share.period = max(1, self.burst // parts), self.period * parts
        share.full = share.burst * share.period
        share.memory = max(self.memory, -(-share.full // self.count))
        return share


class LeakyBucket(Meter[tuple[int, int]]):
    """As a meter: how full the bucket was, and when."""

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        level = self.used(state, now) + cost * self.period
        return (level, now) if level <= self.full else None

    def used(self, state: tuple[int, int] | None, now: int) -> int:
        return max(0, state[0] - (now - state[1]) * self.count) if state else 0


class TokenBucket(Meter[tuple[int, int]]):
    """How many tokens there were, and when."""

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        tokens = self.tokens(state, now) - cost * self.period
        return (tokens, now) if tokens >= 0 else None

    def tokens(self, state: tuple[int, int] | None, now: int) -> int:
        return min(self.full, state[0] + (now - state[1]) * self.count) if state else self.full

    def used(self, state: tuple[int, int] | None, now: int) -> int:
        return self.full - self.tokens(state, now)


class FixedWindow(Algorithm[tuple[int, int]]):
    """How much was used in which window. Twice as much gets through around the boundary of two."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.worst = 2 * count

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        window = now // self.period
        used = cost + (state[1] if state and state[0] == window else 0)
        return (window, used) if used <= self.count else None

    def remaining(self, state: tuple[int, int] | None, now: int) -> int:
        return self.count - (state[1] if state and state[0] == now // self.period else 0)

    def wait(self, state: tuple[int, int] | None, now: int, cost: int) -> int:
        return 0 if cost <= self.remaining(state, now) else self.period - now % self.period

    def reset(self, state: tuple[int, int] | None, now: int) -> int:
        return 0 if self.remaining(state, now) == self.count else self.period - now % self.period


class SlidingCounter(Algorithm[tuple[int, int, int]]):
    """How much was used in a window and in the one before it, which counts for the part that the last period still covers."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.memory = 2 * period

    def take(self, state: tuple[int, int, int] | None, now: int, cost: int) -> tuple[int, int, int] | None:
        window, used, before = self._at(state, now)
        used += cost
        if used * self.period + before * (self.period - now % self.period) > self.count * self.period:
            return None
        return window, used, before

    def remaining(self, state: tuple[int, int, int] | None, now: int) -> int:
        _, used, before = self._at(state, now)
        return max(0, self.count - used - -(-before * (self.period - now % self.period) // self.period))

    def wait(self, state: tuple[int, int, int] | None, now: int, cost: int) -> int:
        _, used, before = self._at(state, now)
        to_next = self.period - now % self.period
        if self.count >= used + cost:
            return max(0, to_next - self._covered(before, self.count - used - cost))
        return to_next + self.period - self._covered(used, self.count - cost)

    def reset(self, state: tuple[int, int, int] | None, now: int) -> int:
        _, used, before = self._at(state, now)
        return self.period - now % self.period + (self.period if used else 0) if used or before else 0

    def _covered(self, before: int, room: int) -> int:
        """The most ticks of the window before that may count, so that they leave room for others."""
        return min(self.period, room * self.period // before) if before else self.period

    def _at(self, state: tuple[int, int, int] | None, now: int) -> tuple[int, int, int]:
        window = now // self.period
        if state is None or state[0] < window - 1:
            return window, 0, 0
        return state if state[0] == window else (window, 0, state[1])


class SlidingLog(Algorithm[deque[int]]):
    """When each of the last `count` was let through: never more than that in any period. One number for each, instead of one for all."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.worst = count

    def take(self, state: deque[int] | None, now: int, cost: int) -> deque[int] | None:
        """Changes the state instead of copying it."""
        state = deque() if state is None else state
        outdated = self._outdated(state, now)
        if len(state) - outdated + cost > self.count:
            return None
        for _ in range(outdated):
            state.popleft()
        state.extend([now] * cost)
        return state

    def remaining(self, state: deque[int] | None, now: int) -> int:
        return self.count - (len(state) - self._outdated(state, now) if state else 0)

    def wait(self, state: deque[int] | None, now: int, cost: int) -> int:
        over = len(state or ()) + cost - self.count
        return max(0, state[over - 1] + self.period - now) if state and over > 0 else 0

    def reset(self, state: deque[int] | None, now: int) -> int:
        return max(0, state[-1] + self.period - now) if state else 0

    def _outdated(self, state: deque[int], now: int) -> int:
        """So many were let through a period ago or earlier."""
        return sum(1 for _ in takewhile(lambda time: time <= now - self.period, state))


class WarmUp(Algorithm[tuple[int, int]]):
    """One after another, evenly; after a pause slowly at first, for what has to fill its caches (Guava's SmoothWarmingUp).

    The state is when the next one is free, and how cold it will be then: from 0 to `cold`, which it reaches after a pause of that length.
    Above the half of it requests are further apart, up to COLD_FACTOR times as far."""

    def __init__(self, count: int, period: int, burst: int, cold: int | None = None) -> None:
        super().__init__(count, period, burst)
        self.cold = (cold or period) * count
        self.memory = COLD_FACTOR * period + (cold or period)

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        now *= self.count
        free_at, coldness = state or (now - self.cold, 0)
        if free_at > now or cost > self.burst:
            return None
        coldness = min(self.cold, coldness + now - free_at)
        warmer = max(0, coldness - cost * self.period)
        return now + cost * self.period + self._extra(coldness) - self._extra(warmer), warmer

    def _extra(self, coldness: int) -> int:
        """What it takes longer to get warm than to do the same work warm: the area under a line that rises from the half on."""
        above = max(0, 2 * coldness - self.cold)
        return (COLD_FACTOR - 1) * above * above // (4 * self.cold)

    def remaining(self, state: tuple[int, int] | None, now: int) -> int:
        return 0 if self.wait(state, now, 1) else self.burst

    def wait(self, state: tuple[int, int] | None, now: int, cost: int) -> int:
        return max(0, -((now * self.count - state[0]) // self.count)) if state else 0

    def reset(self, state: tuple[int, int] | None, now: int) -> int:
        return max(0, -((now * self.count - state[0] - self.cold + state[1]) // self.count)) if state else 0
