"""Compares circuit breakers by calling a coroutine function that succeeds immediately through each library's decorator."""

from collections.abc import Awaitable, Callable

from aiobreaker import CircuitBreaker as AioBreaker
from circuitbreaker import circuit
from hyx.circuitbreaker import consecutive_breaker
from purgatory import AsyncCircuitBreakerFactory

from benchmarks.local.contest import Contest, Work
from quorate import CircuitBreaker


async def answer(question: int) -> int:
    return question


def called(guarded: Callable[[int], Awaitable[int]]) -> Work:
    async def work(count: int) -> None:
        for _ in range(count):
            await guarded(42)

    return work


async def in_block(count: int) -> None:
    breaker = CircuitBreaker("bench")
    for _ in range(count):
        async with breaker:
            await answer(42)


CONTESTS = [
    Contest(
        "breaker: guarded call",
        {
            "quorate": called(CircuitBreaker("bench")(answer)),
            "quorate (slow calls too)": called(CircuitBreaker("bench", slow=1)(answer)),
            "quorate (window of time)": called(CircuitBreaker("bench", period=10)(answer)),
            "quorate (async with)": in_block,
            "circuitbreaker": called(circuit(answer)),
            "hyx": called(consecutive_breaker(exceptions=(Exception,), failure_threshold=5, recovery_time_secs=30)(answer)),
            "purgatory": called(AsyncCircuitBreakerFactory()("bench")(answer)),
            "aiobreaker": called(AioBreaker()(answer)),
        },
        times_as_fast=1.8,
    )
]
