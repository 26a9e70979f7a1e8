"""With every algorithm, a concurrency limit converges to the server's capacity."""

from collections import deque
from contextlib import AbstractContextManager

import pytest

from quorate import BadRequest, BulkheadFull, ConcurrencyLimiter, LimitedRequest, ManualClock

ALGORITHMS = ("aimd", "vegas", "gradient2")
LATENCY_MS = 100
QUEUE_MAX = 50
"""The number of requests that may wait at the server, which drops any more."""


def run(limiter: ConcurrencyLimiter, clock: ManualClock, service_ms: int, seconds: int) -> list[int]:
    """Runs saturating callers against a server that answers one request every `service_ms`, with a latency of at least LATENCY_MS.

    Returns the limit after each response.
    """
    under_way: deque[tuple[int, AbstractContextManager[LimitedRequest], LimitedRequest]] = deque()
    limits: list[int] = []
    last_ms = clock.now_ms()
    until_ms = last_ms + 1000 * seconds
    while clock.now_ms() < until_ms:
        while True:
            block = limiter.request()
            try:
                request = block.__enter__()
            except BulkheadFull:
                break
            last_ms = max(clock.now_ms() + LATENCY_MS, last_ms + service_ms)
            if last_ms > clock.now_ms() + LATENCY_MS + QUEUE_MAX * service_ms:
                last_ms -= service_ms
                request.drop()
                block.__exit__(None, None, None)
                break
            under_way.append((last_ms, block, request))
        done_ms, block, _ = under_way.popleft()
        clock.advance((done_ms - clock.now_ms()) / 1000)
        block.__exit__(None, None, None)
        limits.append(limiter.limit)
    return limits


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_the_limit_converges_to_the_capacity_and_tracks_it(algorithm: str) -> None:
    """Without queueing, 50 requests are in flight at 2 ms per request, and 10 at 10 ms."""
    clock = ManualClock()
    limiter = ConcurrencyLimiter("server", algorithm=algorithm, clock=clock)
    quick = run(limiter, clock, 2, 60)[-1000:]
    slow = run(limiter, clock, 10, 60)[-1000:]

    assert 45 <= min(quick) <= max(quick) <= 50 + QUEUE_MAX + 1
    assert 9 <= min(slow) <= max(slow) <= 10 + QUEUE_MAX + 1


def test_dropped_requests_lower_the_limit_and_other_errors_do_not() -> None:
    limiter = ConcurrencyLimiter("server", clock=ManualClock())
    limits = []
    for error in (ValueError, TimeoutError, BulkheadFull):
        with pytest.raises(error), limiter.request():
            raise error
        limits.append(limiter.limit)

    assert [20, 18, 16] == limits


def test_the_limit_does_not_grow_under_low_load() -> None:
    limiter = ConcurrencyLimiter("server", algorithm="aimd")
    for _ in range(1_000):
        with limiter.request():
            pass

    assert "<ConcurrencyLimiter server 0 of 20 in flight, in this process>" == repr(limiter)


def test_calls_above_the_limit_are_refused() -> None:
    limiter = ConcurrencyLimiter("server", initial=1)

    with limiter.request(), pytest.raises(BulkheadFull, match=r"concurrency limit \(requests in flight: 1\)"), limiter.request():
        pass


@pytest.mark.parametrize("settings", [{"algorithm": "reno"}, {"initial": 0, "minimum": 0}, {"initial": 5, "maximum": 4}])
def test_invalid_settings_are_refused(settings: dict[str, object]) -> None:
    with pytest.raises(BadRequest):
        ConcurrencyLimiter("server", **settings)
