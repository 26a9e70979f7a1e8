"""Rates are understood as other libraries write them, and ambiguous ones are refused with advice."""

import re

import pytest

from quorate import BadRequest, DistributedRateLimiter, Guard, InMemoryBackend, Rate, RateLimiter, ServiceClient
from quorate.primitives.ratelimit.rate import parse_rate

MEANINGS = {
    Rate(100, 60): ["100/min", "100 per minute", "100/MIN", "100 PER Minute", "100/m", "100r/m", "100 rpm", "100 RPM", "100 requests/mins"],
    Rate(10, 1): ["10/Second", "10/sec", "10r/s", "10 req/s", "10rps", " 10 / s\n", "10.0/s", "10/1000ms"],
    Rate(5, 3_600): ["5/hr", "5/hrs", "5/H", "5 per 1 hour", "5 calls per hour"],
    Rate(10, 300): ["10 per 5 minutes", "10/5m", "10 every 5 min", "10/300s"],
    Rate(1_000, 86_400): ["1000/d", "1,000 per day", "1_000/days", "1 000/day"],
    Rate(1_000, 604_800): ["1000/week", "1000/7days"],
    Rate(1, 2): ["0.5/s", ".5/s"],
    Rate(3, 120): ["1.5/m"],
    Rate(2, 5_400): ["2/1.5h"],
}


@pytest.mark.parametrize("rate", MEANINGS, ids=str)
def test_the_usual_notations_are_understood(rate: Rate) -> None:
    assert dict.fromkeys(MEANINGS[rate], rate) == {text: parse_rate(text) for text in MEANINGS[rate]}
    assert rate == parse_rate(str(rate))


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("1000/month", '"1000/30days"'),
        ("1000 per year", "at most 300 days"),
        ("5/M", '"5/min" or "5/30days"'),
        ("1/500ms", '"2/s" and set the burst to 1'),
        ("1/1.5s", '"2/3s"'),
        ("10/second;100/minute", "a separate limiter for each"),
        ("10 per hour, 100 per day", "a separate limiter for each"),
        ("10", "a count and a period"),
        ("1,5/s", "a count and a period"),
        ("0,500/s", "a count and a period"),
        ("10r/s burst=20", "a count and a period"),
        ("10/moon", "the unit must be"),
    ],
)
def test_an_ambiguous_rate_is_refused_with_advice(text: str, advice: str) -> None:
    with pytest.raises(BadRequest, match=re.escape(advice)):
        parse_rate(text)


def test_every_class_that_takes_a_rate_reads_it_the_same_way() -> None:
    makers = [
        lambda rate: RateLimiter("x", rate=rate),
        lambda rate: DistributedRateLimiter("x", rate=rate, on=InMemoryBackend()),
        lambda rate: Guard("x", rate=rate),
        lambda rate: ServiceClient("x", rate=rate, on=["10.0.0.1:80"]),
    ]
    for make in makers:
        make("100 per minute")
        make(Rate(100, 60))
        with pytest.raises(BadRequest, match="a count and a period"):
            make(100)
