"""The load driver bounds the requests in flight, counts the errors that it tolerates, and leaves no task behind."""

import asyncio
from itertools import count

import pytest

from quorate.errors import Overloaded, QuorateError
from quorate.testkit.closed_loop import LoadDriver, measure


async def test_a_load_keeps_a_fixed_number_of_requests_in_flight_and_counts_failures() -> None:
    running = peak = calls = 0

    async def operation() -> None:
        nonlocal running, peak, calls
        running += 1
        calls += 1
        peak = max(peak, running)
        failing = calls == 3
        await asyncio.sleep(0)
        running -= 1
        if failing:
            raise Overloaded

    driver, requests = LoadDriver(QuorateError, error_pause_s=0), (operation() for _ in range(20))
    await driver.measure((driver.repeat(requests) for _ in range(5)), None)

    assert (20, 5) == (calls, peak)
    assert (19, {"Overloaded": 1}) == (len(driver.latencies_ms()), driver.errors)


async def test_an_error_that_is_not_tolerated_stops_all_loops_and_propagates() -> None:
    async def operation(number: int) -> None:
        await asyncio.sleep(0)
        if number == 10:
            raise Overloaded

    before = asyncio.all_tasks()
    with pytest.raises(Overloaded):
        await measure(map(operation, count()), 4)

    assert before == asyncio.all_tasks()


async def test_a_block_that_raises_cancels_the_requests_in_flight() -> None:
    driver, unanswered = LoadDriver(), asyncio.get_running_loop().create_future()

    with pytest.raises(KeyError):
        async with driver.running([driver.repeat([unanswered])]):
            await asyncio.sleep(0)
            raise KeyError

    assert unanswered.cancelled()
