"""The rate limiting algorithms. Time is measured in integer ticks.

- A rejected request consumes nothing.
- The result of `wait` is exact: a request is admitted after that many ticks, and would be rejected one tick earlier.
- The state for a key is small, except in a sliding log, and can be discarded `memory` ticks after it was created.

Most algorithms measure usage in units of 1/`count` of a tick, so that one request costs `period` units. All numbers are then integers, and
nothing is rounded.
"""

from abc import ABC, abstractmethod
from collections import deque
from copy import copy
from itertools import takewhile
from math import gcd

COLD_FACTOR = 3
"""The factor by which a fully cold warm-up limiter is slower than its full rate, as in Guava."""


class Algorithm[S](ABC):
    """The base class of algorithms that admit a number of units (`count`) per period (`period`, in ticks). The state is None for a key that
    is new or has been idle for a long time.
    """

    def __init__(self, count: int, period: int, burst: int) -> None:
        self.count = count
        self.period = period
        self.burst = burst
        """The largest cost that can ever be admitted."""
        self.memory = period
        self.worst = 2 * count - 1
        """The maximum number of units that are admitted in any interval of one period."""

    @abstractmethod
    def take(self, state: S | None, now: int, cost: int) -> S | None:
        """Returns the state after the request, or None if the request is rejected."""

    @abstractmethod
    def remaining(self, state: S | None, now: int) -> int:
        """Returns the largest cost that would be admitted now."""

    @abstractmethod
    def wait(self, state: S | None, now: int, cost: int) -> int:
        """Returns the number of ticks until `cost` can be admitted, if no other request arrives. `cost` is at most `burst`."""

    @abstractmethod
    def reset(self, state: S | None, now: int) -> int:
        """Returns the number of ticks until the limit is fully replenished."""


class Meter[S](Algorithm[S]):
    """The base class of the algorithms in which usage drains at a constant rate.

    GCRA, the leaky bucket and the token bucket admit exactly the same requests, and differ only in how they store their state.
    """

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.worst = count + burst - 1
        # Reducing the fraction count/period nearly always makes the count 1, which saves a multiplication.
        shared = gcd(count, period)
        self.count, self.period = count // shared, period // shared
        self.full = burst * self.period
        self.memory = -(-self.full // self.count)

    @abstractmethod
    def used(self, state: S | None, now: int) -> int:
        """Returns the current usage, which is between 0 and the capacity (`full`)."""

    def remaining(self, state: S | None, now: int) -> int:
        return (self.full - self.used(state, now)) // self.period

    def wait(self, state: S | None, now: int, cost: int) -> int:
        return max(0, -((self.full - self.used(state, now) - cost * self.period) // self.count))

    def reset(self, state: S | None, now: int) -> int:
        return -(-self.used(state, now) // self.count)


class Gcra(Meter[int]):
    """The generic cell rate algorithm (ITU-T I.371). Its state is one number: the time at which all usage will have drained."""

    def take(self, state: int | None, now: int, cost: int) -> int | None:
        if self.count != 1:
            now *= self.count
        if state is None or state < now:
            state = now
        state += self.period if cost == 1 else cost * self.period
        return state if state - now <= self.full else None

    def used(self, state: int | None, now: int) -> int:
        return max(0, (state or 0) - now * self.count)

    def divided(self, parts: int) -> Gcra:
        """Returns one equal share of this limit, given the number of shares (`parts`). The new limit uses the same time unit, so existing
        states stay valid.
        """
        share = copy(self)
        share.burst, share.period = max(1, self.burst // parts), self.period * parts
        share.full = share.burst * share.period
        share.memory = max(self.memory, -(-share.full // self.count))
        return share


class LeakyBucket(Meter[tuple[int, int]]):
    """The leaky bucket as a meter. Its state is the level of the bucket and the time of the last update."""

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        level = self.used(state, now) + cost * self.period
        return (level, now) if level <= self.full else None

    def used(self, state: tuple[int, int] | None, now: int) -> int:
        return max(0, state[0] - (now - state[1]) * self.count) if state else 0


class TokenBucket(Meter[tuple[int, int]]):
    """The token bucket. Its state is the number of tokens and the time of the last update."""

    def take(self, state: tuple[int, int] | None, now: int, cost: int) -> tuple[int, int] | None:
        tokens = self.tokens(state, now) - cost * self.period
        return (tokens, now) if tokens >= 0 else None

    def tokens(self, state: tuple[int, int] | None, now: int) -> int:
        return min(self.full, state[0] + (now - state[1]) * self.count) if state else self.full

    def used(self, state: tuple[int, int] | None, now: int) -> int:
        return self.full - self.tokens(state, now)


class FixedWindow(Algorithm[tuple[int, int]]):
    """A fixed window counter. Its state is the window's number and usage. Up to twice the limit can be admitted around a window
    boundary.
    """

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
    """A sliding window counter. Its state is the usage in the current window and in the previous window.

    The previous window's usage is weighted by the fraction of that window that lies within the last period.
    """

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
        """Returns the largest overlap, in ticks, between the previous window and the last period at which that window's weighted usage
        still fits into the available capacity (`room`).
        """
        return min(self.period, room * self.period // before) if before else self.period

    def _at(self, state: tuple[int, int, int] | None, now: int) -> tuple[int, int, int]:
        window = now // self.period
        if state is None or state[0] < window - 1:
            return window, 0, 0
        return state if state[0] == window else (window, 0, state[1])


class SlidingLog(Algorithm[deque[int]]):
    """A sliding window log. It stores a timestamp for each admitted unit, and never admits more than `count` in any period."""

    def __init__(self, count: int, period: int, burst: int) -> None:
        super().__init__(count, period, burst)
        self.worst = count

    def take(self, state: deque[int] | None, now: int, cost: int) -> deque[int] | None:
        """Returns the state after the request, or None if the request is rejected. The state is updated in place rather than copied."""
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
        """Returns the number of entries that are at least one period old."""
        return sum(1 for _ in takewhile(lambda time: time <= now - self.period, state))


class WarmUp(Algorithm[tuple[int, int]]):
    """Spaces requests evenly, and starts slowly after an idle period so that caches can fill (Guava's SmoothWarmingUp).

    The state is the time at which the next request can be admitted, and the coldness at that time. Coldness measures accumulated idle time,
    from 0 up to `cold`. When coldness exceeds half of `cold`, the interval between requests grows, up to COLD_FACTOR times the normal
    interval.
    """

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
        """Returns the extra time that is needed to warm up fully from the given coldness.

        The extra delay per request is zero at half of the maximum coldness, and rises linearly above that. The result is the area under
        that line.
        """
        above = max(0, 2 * coldness - self.cold)
        return (COLD_FACTOR - 1) * above * above // (4 * self.cold)

    def remaining(self, state: tuple[int, int] | None, now: int) -> int:
        return 0 if self.wait(state, now, 1) else self.burst

    def wait(self, state: tuple[int, int] | None, now: int, cost: int) -> int:
        return max(0, -((now * self.count - state[0]) // self.count)) if state else 0

    def reset(self, state: tuple[int, int] | None, now: int) -> int:
        return max(0, -((now * self.count - state[0] - self.cold + state[1]) // self.count)) if state else 0
