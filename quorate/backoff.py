"""Capped exponential backoff with optional jitter (Brooker, "Exponential Backoff And Jitter", 2015).

Replicated state machines also use this module, so it must be deterministic. It has no state and reads no clock, integer delays remain
integers, and the caller supplies the random generator.
"""

from dataclasses import dataclass
from random import Random

DOUBLINGS_MAX = 64
"""The maximum number of times that a delay is doubled.

A delay reaches any practical cap in fewer doublings, and a float would overflow after about 1,024 doublings.
"""


@dataclass(frozen=True, slots=True)
class Backoff[Delay: (int, float)]:
    """A sequence of delays, each twice as long as the previous one. `first` is the initial delay and `longest` is the maximum. All delays
    are in the same unit as these two fields.
    """

    first: Delay
    longest: Delay
    jitter: float = 0.0
    """The largest fraction by which the method `jittered` shortens a delay. 0.5 is "equal jitter", and 1 is "full jitter"."""

    def delay(self, retry_index: int) -> Delay:
        """Returns the delay before a retry, without jitter. The first retry has index 0."""
        doubled: Delay = self.first * 2 ** min(retry_index, DOUBLINGS_MAX)
        return min(doubled, self.longest)

    def after(self, delay: Delay) -> Delay:
        """Returns the next delay, given the previous one. Use it in a loop that does not count its retries."""
        return min(2 * delay, self.longest)

    def jittered(self, delay: Delay, rng: Random) -> float:
        """Shortens a delay by a random amount, so that callers do not all retry at once after a shared failure. It draws exactly one random
        number from `rng`.
        """
        return delay * rng.uniform(1 - self.jitter, 1)
