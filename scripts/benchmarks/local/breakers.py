"""Compares the overhead of circuit breakers. Each library's decorator wraps a coroutine function that returns immediately."""

from collections.abc import Awaitable, Callable

from aiobreaker import CircuitBreaker as AioBreaker
from circuitbreaker import circuit
from hyx.circuitbreaker import consecutive_breaker
from purgatory import AsyncCircuitBreakerFactory

from benchmarks.local.comparison import Comparison, Workload
from quorate import CircuitBreaker


async def echo(value: int) -> int:
    return value


def call_workload(guarded: Callable[[int], Awaitable[int]]) -> Workload:
    async def work(count: int) -> None:
        for _ in range(count):
            await guarded(42)

    return work


async def in_block(count: int) -> None:
    breaker = CircuitBreaker("bench")
    for _ in range(count):
        async with breaker:
            await echo(42)


COMPARISONS = [
    Comparison(
        "breaker: guarded call",
        {
            "quorate": call_workload(CircuitBreaker("bench")(echo)),
            "quorate (slow calls too)": call_workload(CircuitBreaker("bench", slow=1)(echo)),
            "quorate (window of time)": call_workload(CircuitBreaker("bench", period=10)(echo)),
            "quorate (async with)": in_block,
            "circuitbreaker": call_workload(circuit(echo)),
            "hyx": call_workload(consecutive_breaker(exceptions=(Exception,), failure_threshold=5, recovery_time_secs=30)(echo)),
            "purgatory": call_workload(AsyncCircuitBreakerFactory()("bench")(echo)),
            "aiobreaker": call_workload(AioBreaker()(echo)),
        },
    )
]
