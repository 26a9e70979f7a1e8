"""The cost of one operation, in lines of the primitives that it executes, does not depend on the number of waiters or instances."""

import asyncio
import sys
from contextlib import contextmanager, suppress
from random import Random

import pytest

from quorate import Balancer, Bulkhead, Guard, Instance, ManualClock
from quorate.primitives.balancing.policies import POLICIES

SIZES = (100, 1_000)


@contextmanager
def counting_lines(counts):
    def trace(frame, event, _):
        if not frame.f_globals["__name__"].startswith("quorate.primitives."):
            return None
        counts[-1] += 1
        return trace

    counts.append(0)
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("end", ["admitted", "cancelled", "timed out"])
async def test_the_cost_of_a_bulkhead_wait_does_not_grow_with_the_waiters(end):
    counts = []
    for size in SIZES:
        bulkhead = Bulkhead("x", concurrency=1, queue=size)
        call = Guard("x", timeout=1, concurrency=bulkhead)(asyncio.sleep)
        with counting_lines(counts):
            async with bulkhead:
                tasks = [asyncio.create_task(call(0)) for _ in range(size)]
                await asyncio.sleep(2 if end == "timed out" else 0.5)
                for task in reversed(tasks) if end == "cancelled" else ():
                    task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        assert {{"admitted": type(None), "cancelled": asyncio.CancelledError, "timed out": TimeoutError}[end]} == set(map(type, results))
        assert f"0 of 1 calls, 0 of {size} wait" in repr(bulkhead)

    assert counts[1] / SIZES[1] <= 1.5 * counts[0] / SIZES[0]


SETTINGS = {"plain": {}, "zones and slow start": {"zone": "0", "slow_start": 60}}
TABLES = ("ring", "bounded-ring", "maglev")
"""Building their tables for 1,000 instances takes too long for the gate."""


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
@pytest.mark.parametrize(
    "policy", [pytest.param(name, marks=[pytest.mark.full] * (name in TABLES)) for name in POLICIES if name != "rendezvous"]
)
def test_an_operation_of_a_balancer_costs_the_same_with_any_number_of_instances(policy, settings):
    counts = {"call": [], "retry and eject": [], "mark": [], "add and remove": []}
    for size in SIZES:
        clock = ManualClock()
        instances = [Instance(str(number), weight=1 + number % 2 * (policy != "maglev"), zone=str(number % 3)) for number in range(size)]
        balancer = Balancer(instances, policy=policy, eject_after=1, eject_for=5, clock=clock, rng=Random(1), **settings)
        with counting_lines(counts["call"]):
            for number in range(50):
                with balancer.pick(str(number)):
                    pass
        with counting_lines(counts["retry and eject"]):
            for number in range(50):
                clock.advance(1)
                with suppress(ConnectionError), balancer.pick(str(number), avoid=["0", "1"]):
                    raise ConnectionError
        with counting_lines(counts["mark"]):
            balancer.mark("7", healthy=False)
        with counting_lines(counts["add and remove"]):
            if policy not in TABLES:
                balancer.add("new")
                balancer.remove("new")

    assert {} == {operation: (few, many) for operation, (few, many) in counts.items() if many > 1.5 * few}
