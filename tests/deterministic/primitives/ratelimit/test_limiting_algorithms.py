"""Each rate-limiting algorithm admits what it guarantees, and reports exactly when the next permit is available."""

from itertools import pairwise
from random import Random

import pytest

from quorate.primitives.ratelimit.algorithms import (
    FixedWindow,
    Gcra,
    LeakyBucket,
    SlidingCounter,
    SlidingLog,
    TokenBucket,
    WarmUp,
)

ALL = (Gcra, LeakyBucket, TokenBucket, FixedWindow, SlidingCounter, SlidingLog, WarmUp)
SECOND = 1_000


def test_gcra_matches_the_published_examples() -> None:
    """A burst of 5 and a rate of 1 per second. Each row has (ms, cost), the decision, the remaining permits, and the seconds until reset
    and until retry."""
    vectors = [
        (0, 6, False, 5, 0, None),
        (0, 1, True, 4, 1, 0),
        (0, 1, True, 3, 2, 0),
        (0, 1, True, 2, 3, 0),
        (0, 1, True, 1, 4, 0),
        (0, 1, True, 0, 5, 0),
        (0, 1, False, 0, 5, 1),
        (3000, 1, True, 2, 3, 0),
        (3100, 1, True, 1, 3.9, 0),
        (4000, 1, True, 1, 4, 0),
        (8000, 1, True, 4, 1, 0),
        (9500, 1, True, 4, 1, 0),
        (9500, 0, True, 4, 1, 0),
        (9500, 2, True, 2, 3, 0),
        (9500, 5, False, 2, 3, 3),
    ]
    gcra = Gcra(5, 5 * SECOND, 5)
    state, answers = None, []
    for now, cost, *_ in vectors:
        after = gcra.take(state, now, cost)
        state = state if after is None else after
        wait = None if cost > 5 else gcra.wait(state, now, cost) / SECOND if after is None else 0
        answers.append((now, cost, after is not None, gcra.remaining(state, now), gcra.reset(state, now) / SECOND, wait))

    assert vectors == answers


@pytest.mark.full
def test_gcra_leaky_and_token_bucket_decide_alike() -> None:
    for seed in range(200):
        rng = Random(seed)
        count, period, burst = rng.randint(1, 20), rng.randint(1, 50), rng.randint(1, 30)
        meters = [kind(count, period, burst) for kind in (Gcra, LeakyBucket, TokenBucket)]
        states = [None] * 3
        now = rng.randrange(1000)
        for _ in range(200):
            now += rng.choice((0, 0, 0, 1, rng.randint(0, 2 * period)))
            cost = rng.choice((0, 1, 1, 2, rng.randint(1, burst + 1)))
            after = [meter.take(state, now, cost) for meter, state in zip(meters, states)]
            states = [state if new is None else new for state, new in zip(states, after)]
            answers = {
                (new is None, meter.remaining(state, now), meter.wait(state, now, min(cost, burst)), meter.reset(state, now))
                for meter, state, new in zip(meters, states, after)
            }
            assert 1 == len(answers), (seed, now, cost, answers)


def run(kind: type, seed: int) -> None:
    """Runs greedy and random callers, and checks that the limit is never exceeded and that the reported retry times are exact."""
    rng = Random(seed)
    count, period = rng.randint(1, 12), rng.randint(1, 40)
    burst = rng.randint(1, 15) if kind in (Gcra, LeakyBucket, TokenBucket) else count
    algorithm = kind(count, period, burst)
    state, now, through = None, rng.randrange(1000), []
    for _ in range(150):
        now += rng.choice((0, 0, 1, rng.randint(0, period), rng.randint(0, 3 * period)))
        cost = rng.choice((1, 1, rng.randint(1, burst)))
        remaining = algorithm.remaining(state, now)
        after = algorithm.take(state, now, cost)
        assert (after is not None) == (cost <= remaining)
        if after is None:
            wait = algorithm.wait(state, now, cost)
            assert wait > 0
            assert algorithm.take(state, now + wait - 1, cost) is None
            if rng.random() < 0.5:
                continue
            now += wait
            after = algorithm.take(state, now, cost)
            assert after is not None
        state = after
        through.append((now, cost))
        reset = algorithm.reset(state, now)
        assert algorithm.remaining(state, now + reset) == burst
        assert algorithm.reset(state, now + reset) == 0
    for first, (begin, _) in enumerate(through):
        assert sum(cost for time, cost in through[first:] if time < begin + period) <= algorithm.worst


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("kind", ALL)
def test_the_limit_is_never_exceeded_and_the_retry_time_is_exact(kind: type) -> None:
    for seed in range(150):
        run(kind, seed)


@pytest.mark.parametrize("kind", ALL)
def test_a_greedy_caller_reaches_the_stated_worst_case(kind: type) -> None:
    """The bound in `repr` is tight."""
    worst = 0
    for seed in range(60):
        rng = Random(seed)
        algorithm = kind(5, 40, 5)
        state, through = None, []
        calm = rng.randrange(120)
        for now in range(calm, calm + 200):
            while (after := algorithm.take(state, now, cost := rng.randint(1, 5))) is not None:
                state = after
                through.append((now, cost))
        worst = max(worst, *(sum(cost for time, cost in through if begin <= time < begin + 40) for begin, _ in through))

    assert worst == algorithm.worst


def test_the_limiter_warms_up_after_an_idle_period() -> None:
    """At ten per second with a warm-up of 4 s, the first permits are three times as far apart, and the full rate is reached after 4 s."""
    algorithm = WarmUp(10, SECOND, 10, 4 * SECOND)
    state, times, now = None, [], 10 * SECOND
    while now < 20 * SECOND:
        state = algorithm.take(state, now, 1)
        times.append(now)
        now += algorithm.wait(state, now, 1)

    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert 290 < gaps[0] <= 300
    assert gaps == sorted(gaps, reverse=True)
    warm = next(number for number, gap in enumerate(gaps) if gap == 100)
    assert 19 <= warm <= 21
    assert 3_900 <= times[warm] - times[0] <= 4_100
