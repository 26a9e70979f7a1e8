"""Locks, rate limits, circuit breakers and balancers in an application's own metrics."""

import asyncio
from collections.abc import Iterator

import pytest
from prometheus_client import CollectorRegistry

from quorate import Balancer, BreakerOpen, Busy, CircuitBreaker, InMemoryBackend, Lock, LockLost, ManualClock, RateLimiter
from quorate.primitives.backends import waiter
from quorate.primitives.balancing import balancer
from quorate.primitives.metrics import export
from quorate.primitives.ratelimit import limiter
from quorate.primitives.resilience import breaker
from tests.support.waiting import until


@pytest.fixture
def registry() -> Iterator[CollectorRegistry]:
    made = CollectorRegistry()
    export(made)
    yield made
    waiter.observer = limiter.observer = breaker.observer = balancer.observer = None


async def test_waits_and_losses_are_counted_by_name_prefix(registry: CollectorRegistry) -> None:
    memory = InMemoryBackend()
    with pytest.raises(LockLost):
        async with Lock("invoice/42", on=memory) as grant:
            with pytest.raises(Busy):
                await Lock("invoice/42", on=memory, timeout=0).acquire()
            memory.expire_leases()
            await grant.lost.wait()
    async with Lock("invoice/43", on=memory):
        pass

    labels = {"kind": "lock", "name": "invoice"}
    assert 3 == registry.get_sample_value("quorate_lock_wait_seconds_count", labels)
    assert 1 == registry.get_sample_value("quorate_locks_lost_total", labels)


async def test_refusals_and_waits_of_rate_limits_are_counted_by_name_and_not_by_key(registry: CollectorRegistry) -> None:
    search = RateLimiter("search/web", rate="1000/s", burst=1, clock=(clock := ManualClock()))
    for key in ("ada", "ada", "bob", "bob"):
        search.allow(key)

    async def use_twice() -> None:
        async with search, search:
            pass

    using = asyncio.create_task(use_twice())
    await until(lambda: using.done() or clock.advance(0.001))
    await using

    assert 3 == registry.get_sample_value("quorate_limit_refused_total", {"name": "search"})
    assert 1 == registry.get_sample_value("quorate_limit_wait_seconds_count", {"name": "search"})


def test_circuit_breakers_and_balancers_are_counted_by_name(registry: CollectorRegistry) -> None:
    billing = CircuitBreaker("billing/10.0.0.1", minimum=1)
    with pytest.raises(ValueError), billing:
        raise ValueError
    for _ in range(3):
        with pytest.raises(BreakerOpen), billing:
            pass
    instances = Balancer(["a", "b", "c"], name="billing")
    for address in "ab":
        instances.mark(address, healthy=False)

    assert 1 == registry.get_sample_value("quorate_breaker_changes_total", {"name": "billing", "state": "open"})
    assert 3 == registry.get_sample_value("quorate_breaker_refused_total", {"name": "billing"})
    assert 1 == registry.get_sample_value("quorate_balancer_events_total", {"name": "billing", "event": "Panicking"})
