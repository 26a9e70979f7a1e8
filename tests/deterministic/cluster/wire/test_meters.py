"""Requests are all counted, and a sample of them gives the distribution of their latencies."""

from bisect import bisect_left
from random import Random

import pytest

from quorate.cluster.wire.meters import LATENCY_NS_BOUNDS, TIMED_COUNT, Meter


class Clock:
    def __init__(self):
        self.now_ns = self.read_count = 0

    def __call__(self):
        self.read_count += 1
        return self.now_ns


def serve(meter, clock, latencies_ns):
    """Does what a connection does with each request."""
    for latency_ns in latencies_ns:
        meter.count += 1
        timing = meter.start() if meter.count >= meter.next_timed_count else None
        clock.now_ns += latency_ns
        if timing is not None:
            meter.stop(timing)
    meter.adapt()


def test_under_load_a_bounded_sample_is_timed_and_keeps_the_proportions():
    clock, rng = Clock(), Random(1)
    meter = Meter(clock)
    serve(meter, clock, [1] * 20_000)
    clock.read_count = 0
    serve(meter, clock, [50_000_000 if rng.random() < 0.25 else 1_000_000 for _ in range(20_000)])

    assert clock.read_count <= 2 * TIMED_COUNT
    assert pytest.approx(40_000, rel=0.01) == sum(meter.bucket_counts)
    assert pytest.approx(5_000, rel=0.2) == meter.bucket_counts[bisect_left(LATENCY_NS_BOUNDS, 50_000_000)]


def test_every_request_is_timed_again_when_the_load_has_ended():
    clock = Clock()
    meter = Meter(clock)
    for count in (20_000, 0):
        serve(meter, clock, [1] * count)
    serve(meter, clock, [10**11] * 3)

    assert 3 == meter.bucket_counts[-1]
