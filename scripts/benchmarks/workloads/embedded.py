"""Measures the startup time, idle CPU usage and write throughput of an embedded node, on asyncio and on uvloop."""

import asyncio
import statistics
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

import uvloop

from benchmarks.rounds import turns
from benchmarks.run import Run
from quorate import embedded
from quorate.testkit import closed_loop

STARTS = 20
VALUE = "x" * 100


def wake_ups() -> int:
    """Returns the number of voluntary context switches of the event loop's thread."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])


async def measure_node(data: Path, run: Run, record: Callable[[str, float], None]) -> None:
    starts = []
    for _ in range(STARTS + 1):
        began = time.perf_counter()
        async with embedded(data) as client:
            starts.append(time.perf_counter() - began)
            await client.put("k", VALUE)
    record("time to open (ms)", statistics.median(starts[1:]) * 1000)
    async with embedded(data) as client:
        await asyncio.sleep(seconds := run.options.secs)
        cpu_s, wakes = time.process_time(), wake_ups()
        await asyncio.sleep(seconds)
        record("idle CPU usage (% of one core)", 100 * (time.process_time() - cpu_s) / seconds)
        record("idle wake-ups per second", (wake_ups() - wakes) / seconds)
        for in_flight in run.options.in_flight:
            puts = (client.put(f"k{number % 1000}", VALUE) for number in count())
            driver = await closed_loop.measure(puts, in_flight, seconds, warm_s=seconds / 10)
            record(f"writes per second, {in_flight} in flight", driver.rate())


def measure(run: Run) -> None:
    def record(load: str, value: float) -> None:
        run.record(round_, load, loop.__name__, value)

    for round_, _, loop in turns(run.options.rounds, ["an embedded node"], [asyncio, uvloop]):
        loop.run(measure_node(run.data / f"{loop.__name__}-{round_}", run, record))
