"""Minimal examples of the primitives that need no cluster."""

from quorate import Balancer, CircuitBreaker, Guard, HashRing


async def fetch(instance):
    return instance.address


async def test_the_example_of_a_guard_with_all_policies_runs():
    def cached_price(item):
        return 9

    # fmt: off
    guard = Guard("billing", timeout=2, attempts=3, rate="50/s", breaker=CircuitBreaker(failure_rate=0.5, slow=1.0, open_for=30),
                  concurrency=20, attempt_timeout=0.5, fallback=cached_price)
    # fmt: on

    @guard
    async def price(item: str) -> int:
        if item == "milk":
            return 42
        raise ConnectionError

    assert 42 == await price("milk")
    assert 9 == await price("bread")


async def test_the_balancer_and_hash_ring_examples_run():
    balancer = Balancer(["10.0.0.1:80", "10.0.0.2:80"], policy="p2c")
    async with balancer.pick() as instance:
        assert await fetch(instance) in ("10.0.0.1:80", "10.0.0.2:80")
    ring = HashRing({"cache-1": 1, "cache-2": 2})  # weights

    assert ring.node("user/42") == ring.nodes("user/42", count=3)[0]
