"""Measures the startup time, idle CPU usage and write throughput of an embedded node, on asyncio and on uvloop.

Run it with `python -m scripts.benchmarks.embedded`. It takes about 30 seconds.
"""

import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import uvloop

from quorate import Client, embedded
from quorate.testkit import closed_loop

STARTS = 20
WRITES = {1: 3_000, 64: 60_000}
"""Maps each concurrency level to the number of writes to perform at that level."""
IDLE_S = 10
VALUE = "x" * 100


async def write(client: Client, count: int, in_flight: int) -> float:
    """Performs `count` writes and returns the number of writes per second."""
    puts = (client.put(f"k{number % 1000}", VALUE) for number in range(count))
    return (await closed_loop.measure(puts, in_flight)).rate()


def wake_ups() -> int:
    """Returns the number of voluntary context switches of the event loop's thread."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])


async def measure(data: Path) -> None:
    starts = []
    for _ in range(STARTS + 1):
        began = time.perf_counter()
        async with embedded(data) as client:
            starts.append(time.perf_counter() - began)
            await client.put("k", VALUE)
    print(f"open: median {statistics.median(starts[1:]) * 1000:.0f} ms, longest {max(starts[1:]) * 1000:.0f} ms")
    async with embedded(data) as client:
        await asyncio.sleep(1)
        cpu_s, wakes = time.process_time(), wake_ups()
        await asyncio.sleep(IDLE_S)
        print(f"idle: {(time.process_time() - cpu_s) / IDLE_S:.1%} of a core, {(wake_ups() - wakes) / IDLE_S:.0f} wake-ups per second")
        for in_flight, count in WRITES.items():
            await write(client, count // 10, in_flight)
            print(f"{in_flight} in flight: {await write(client, count, in_flight):,.0f} writes per second")


def main() -> None:
    runs: dict[str, Callable[[Awaitable[None]], None]] = {"asyncio": asyncio.run, "uvloop": uvloop.run}
    for name, run in runs.items():
        print(name)
        with tempfile.TemporaryDirectory(dir=os.getcwd()) as folder:
            run(measure(Path(folder)))


if __name__ == "__main__":
    main()
