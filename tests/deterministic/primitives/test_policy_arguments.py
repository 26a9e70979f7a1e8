"""Limiters, policies, balancers, discovery and gossip refuse a wrong argument, and their results do not mislead."""

import asyncio
import inspect
import re
from contextlib import suppress
from copy import deepcopy
from math import inf, nan
from uuid import UUID

import pytest

import quorate
from quorate import (
    BadRequest,
    Balancer,
    CircuitBreaker,
    DistributedRateLimiter,
    Guard,
    InMemoryBackend,
    Instance,
    RateLimiter,
)
from quorate.primitives.discovery.registration import check_of
from quorate.testkit.checkers.verdict import Validity, Verdict


async def asynchronous(*_: object) -> None:
    pass


REQUIRED = {
    "Balancer": {},
    "Bulkhead": {"concurrency": 1},
    "CircuitBreaker": {},
    "ConcurrencyLimiter": {"name": "x"},
    "DistributedRateLimiter": {"name": "x", "rate": "1/h", "mode": "local"},
    "DnsServer": {"domain": "x", "listen": "127.0.0.1:0"},
    "Gossip": {"name": "x", "listen": "127.0.0.1:0"},
    "Guard": {"name": "x", "timeout": 1},
    "HashRing": {},
    "Maglev": {},
    "Rate": {"count": 1, "period_s": 1},
    "RateLimiter": {"name": "x", "rate": "1/h"},
    "RateLimitMiddleware": {"app": asynchronous, "limiter": RateLimiter("x", rate="1/h"), "key": quorate.client_host},
    "Registration": {"name": "x", "address": "127.0.0.1:1"},
    "Retry": {},
    "RetryBudget": {},
    "ServiceClient": {"name": "x"},
    "Throttle": {},
}
WRONG_BY_TYPE = {
    r"\b(int|float)\b": (nan, -1, True, "five"),
    r"'bool'": ("false", nan, asynchronous),
    r"type\[Exception\]": (ValueError(), [ValueError], int, "ValueError"),
    r"Literal": ("mistyped",),
    r"Callable": ("{user}",),
}
WRONG_BY_NAME = {
    "Balancer": {"panic_below": 50, "ejected_share": 50, "instances": "a:1", "zone": 1},
    "Bulkhead": {"name": "tenant/{tenant}"},
    "CircuitBreaker": {"name": 0.5, "open_for": asynchronous, "half_open_for": inf},
    "DistributedRateLimiter": {"name": "api/{user}", "groups": "orders"},
    "DnsServer": {"ttl": 0.5},
    "Gossip": {"options": quorate.GossipOptions(probe_ms=0), "tags": ["a"], "listen": 7946},
    "Guard": {"breaker": CircuitBreaker, "attempts": 2.5, "rate": ["1/s"]},
    "HashRing": {"nodes": [1]},
    "RateLimitMiddleware": {"limiter": "1/s"},
    "Registration": {"check": True, "ttl": 0, "address": 80},
    "Retry": {"is_definite": asynchronous, "budget": 0.2},
    "ServiceClient": {"breaker": CircuitBreaker(), "tag": ["v2"], "balancer": "p2c", "attempt_timeout": 0},
}


def create(name: str, /, **arguments: object):
    kind = getattr(quorate, name)
    backend = {"on": InMemoryBackend()} if "on" in inspect.signature(kind).parameters and name != "Retry" else {}
    return kind(**REQUIRED[name] | backend | arguments)


@pytest.mark.parametrize("name", REQUIRED)
def test_no_wrong_argument_is_accepted(name: str) -> None:
    create(name)
    wrong = list(WRONG_BY_NAME.get(name, {}).items())
    for argument, parameter in inspect.signature(getattr(quorate, name)).parameters.items():
        for pattern, values in WRONG_BY_TYPE.items():
            if re.search(pattern, str(parameter.annotation)) and argument != "nodes":
                wrong += [(argument, value) for value in values]
    accepted = []
    for argument, value in wrong:
        with suppress(BadRequest):
            create(name, **{argument: value})
            accepted.append((argument, value))

    assert wrong
    assert [] == accepted


@pytest.mark.parametrize(("result", "is_healthy"), [(None, True), (True, True), (3, True), (False, False), (0, False), ([], False)])
async def test_a_health_check_fails_if_its_result_is_false(result, is_healthy) -> None:
    assert is_healthy == await check_of(lambda: result)()


@pytest.mark.parametrize("make", [lambda: Instance("a:1", tags="v2"), lambda: CircuitBreaker().call().fail("HTTP 500")])
def test_a_string_is_not_converted(make) -> None:
    with pytest.raises(BadRequest, match="must be"):
        make()


def test_a_balancer_accepts_an_instance_in_place_of_its_address() -> None:
    balancer = Balancer(list("abcd"), policy="round-robin")
    balancer.remove(Instance("a"))
    balancer.mark(Instance("b"), healthy=False)
    for _ in range(4):
        with balancer.pick(avoid=[Instance("c")]) as instance:
            assert "d" == instance.address


def test_a_guard_refuses_a_synchronous_function_if_its_limiter_must_be_awaited() -> None:
    with pytest.raises(BadRequest, match="cannot wait for the cluster"):
        Guard("x", rate=create("DistributedRateLimiter"))(print)


async def test_a_rejection_is_false_and_a_missing_await_is_an_error() -> None:
    local, shared = create("RateLimiter"), create("DistributedRateLimiter", mode="quota")

    assert [True, False] == [bool(local.take()) for _ in range(2)]
    assert [True, False, True] == [await asyncio.create_task(shared.allow(42)), await shared.allow("42"), await shared.allow(UUID(int=1))]
    counter, client = quorate.Counter("x", on=InMemoryBackend()), quorate.connect("127.0.0.1:1")
    for unawaited in (
        shared.allow(),
        shared.take(),
        counter.compare_and_swap(expected=0, value=1),
        client.compare_and_swap("a", expected=None, value="b"),
        client.txn().commit(),
    ):
        with pytest.raises(TypeError, match="must be awaited"):
            bool(unawaited)
    assert 0 == await counter.get()


@pytest.mark.parametrize("answer", Validity)
def test_only_a_valid_verdict_is_true(answer: Validity) -> None:
    assert (answer is Validity.VALID) == bool(Verdict("register", answer, ""))


@pytest.mark.parametrize("key", [None, object()])
def test_a_key_that_identifies_no_caller_is_refused(key: object) -> None:
    with pytest.raises(BadRequest, match="identifies the caller"):
        create("RateLimiter").allow(key)


async def test_a_wrong_key_cost_or_timeout_is_refused() -> None:
    shared, key = DistributedRateLimiter("x", rate="1/h", on=InMemoryBackend()), asynchronous()
    for limiter in (shared, RateLimiter("x", rate="1/h", algorithm="sliding-counter")):
        for argument, value in {"key": key, "cost": nan, "timeout": nan}.items():
            with pytest.raises(BadRequest, match=argument):
                await limiter.wait(**{argument: value})
    await key


@pytest.mark.parametrize("name", ["Balancer", "DnsServer", "Gossip", "Retry", "Throttle"])
def test_a_copy_of_the_memory_does_not_repeat_random_numbers(name: str) -> None:
    rng = create(name)._rng

    assert deepcopy(rng).getrandbits(128) != rng.getrandbits(128)


async def test_a_forked_worker_inherits_neither_a_subset_nor_reserved_quota() -> None:
    balancer = Balancer([f"host-{number}:80" for number in range(100)], subset=50)
    limiter, subset = create("DistributedRateLimiter", mode="quota", rate="1000/h"), set(balancer._members)
    for cost in (500, 1):
        await limiter.take(cost=cost)
    assert limiter._quota.take_reserved("", 1) is not None
    for each in (balancer, limiter._quota):
        each._on_forked()

    assert subset != set(balancer._members)
    assert limiter._quota.take_reserved("", 1) is None
