"""Compares the overhead of rate limiters.

The workloads are non-blocking calls that are allowed, non-blocking calls that are rejected, and `async with` blocks that never have to
wait.
"""

from collections.abc import Callable
from functools import partial

from aiolimiter import AsyncLimiter
from limits import RateLimitItemPerMinute
from limits.storage import MemoryStorage
from limits.strategies import FixedWindowRateLimiter, MovingWindowRateLimiter
from pyrate_limiter import InMemoryBucket, Limiter as PyrateLimiter, Rate as PyrateRate
from throttled import Throttled, per_min

from benchmarks.local.comparison import Comparison, Workload
from quorate import RateLimiter

MANY = 100_000_000
"""A rate limit, in calls per minute, that is too high for the benchmark to reach."""
FEW = 10
KEY = "user/42"


def repeated(call: Callable[[], object]) -> Workload:
    async def work(count: int) -> None:
        for _ in range(count):
            call()

    return work


def non_blocking(per_minute: int) -> dict[str, Workload]:
    ours = RateLimiter("bench", rate=f"{per_minute}/min")
    item = RateLimitItemPerMinute(per_minute)
    fixed, moving = FixedWindowRateLimiter(MemoryStorage()), MovingWindowRateLimiter(MemoryStorage())
    gcra = Throttled(using="gcra", quota=per_min(per_minute))
    pyrate = PyrateLimiter(InMemoryBucket([PyrateRate(per_minute, 60_000)]))
    return {
        "quorate": repeated(partial(ours.allow, KEY)),
        "quorate (Decision)": repeated(partial(ours.take, KEY)),
        "limits (fixed window)": repeated(partial(fixed.hit, item, KEY)),
        "limits (moving window)": repeated(partial(moving.hit, item, KEY)),
        "throttled-py (GCRA)": repeated(partial(gcra.limit, KEY)),
        "pyrate-limiter": repeated(partial(pyrate.try_acquire, KEY, blocking=False)),
    }


async def quorate_async_with(count: int) -> None:
    limiter = RateLimiter("bench", rate=f"{MANY}/min")
    for _ in range(count):
        async with limiter:
            pass


async def aiolimiter_async_with(count: int) -> None:
    limiter = AsyncLimiter(MANY, 60)
    for _ in range(count):
        async with limiter:
            pass


COMPARISONS = [
    Comparison("limiter: let through", non_blocking(MANY)),
    Comparison("limiter: refused", non_blocking(FEW)),
    Comparison("limiter: async with", {"quorate": quorate_async_with, "aiolimiter": aiolimiter_async_with}),
]
