"""Exponential backoff and its jitter."""

from random import Random

import pytest

from quorate.backoff import Backoff


def test_delays_double_up_to_the_longest_and_stay_integers() -> None:
    backoff = Backoff(250, 1_500)
    delays = [backoff.delay(index) for index in range(5)]

    assert [250, 500, 1_000, 1_500, 1_500] == delays
    assert delays[1:] == [backoff.after(delay) for delay in delays[:-1]]
    assert {int} == set(map(type, delays))


@pytest.mark.parametrize("backoff", [Backoff(1, 300), Backoff(0.001, 300.0), Backoff(400, 300)])
def test_a_huge_number_of_retries_does_not_overflow(backoff: Backoff) -> None:
    assert 300 == backoff.delay(10**18)


@pytest.mark.parametrize(("jitter", "shortest"), [(0, 8), (0.5, 4), (1, 0)])
def test_jitter_is_one_uniform_draw_below_the_delay(jitter: float, shortest: float) -> None:
    backoff, rng, twin = Backoff(1.0, 8.0, jitter), Random(7), Random(7)

    assert [twin.uniform(shortest, 8) for _ in range(100)] == [backoff.jittered(8.0, rng) for _ in range(100)]
