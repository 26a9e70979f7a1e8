"""Capped exponential backoff, with optional jitter (Brooker, "Exponential Backoff And Jitter", 2015).

Replicated state machines use it too, so it has no state and reads no clock, integer delays stay integers, and the caller supplies the
random generator.
"""

from dataclasses import dataclass
from random import Random
from typing import Generic, TypeVar

DOUBLINGS_MAX = 64
"""A delay has reached any practical cap by then, and a float would overflow after about 1,024 doublings."""

Delay = TypeVar("Delay", int, float)


@dataclass(frozen=True, slots=True)
class Backoff(Generic[Delay]):
    """Delays that double from `first` up to `longest`, in the unit of those two."""

    first: Delay
    longest: Delay
    jitter: float = 0.0
    """The largest share of a delay that `jittered` takes off: 0.5 is "equal jitter", and 1 is "full jitter"."""

    def delay(self, retry_index: int) -> Delay:
        """Returns the delay before a retry, without jitter. The first retry has the index 0."""
        doubled: Delay = self.first * 2 ** min(retry_index, DOUBLINGS_MAX)
        return min(doubled, self.longest)

    def after(self, delay: Delay) -> Delay:
        """Returns the delay that follows `delay`, for a loop that does not count its retries."""
        return min(2 * delay, self.longest)

    def jittered(self, delay: Delay, rng: Random) -> float:
        """Shortens a delay at random, with one draw from `rng`, so that callers that failed together do not retry together."""
        return delay * rng.uniform(1 - self.jitter, 1)
