"""Checks the counts that programs give to the primitives: permits, parties and sizes."""

import math

from quorate.errors import BadRequest

COUNT_MAX = (1 << 31) - 1
"""More than any cluster can hold, and small enough for sums in 64 bits and for the numbers of Redis's Lua."""


def checked_count(argument: str, count: float, *, is_limit: bool = False) -> int:
    """Returns the count, rounded up, or raises BadRequest. With `is_limit`, every number above COUNT_MAX, `inf` too, means COUNT_MAX."""
    if not hasattr(count, "__float__") or not count >= 1:  # NaN is refused too.
        raise BadRequest(f"{argument} must be a number of at least 1, got {count!r:.40}")
    if count > COUNT_MAX and not is_limit:
        raise BadRequest(f"{argument} must be at most {COUNT_MAX:,}, got {count!r:.40}")
    return math.ceil(min(count, COUNT_MAX))
