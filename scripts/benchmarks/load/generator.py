"""The code shared by the Python load generators. It reads requests from standard input and performs one measurement for each.

Each line is one request: `fill`, `write|read|lock|handover IN_FLIGHT WARM_S SECONDS`, or a request that a specific generator adds. The
generator prints @start and @end around the measured period, and then the results as one line of JSON. `lock` acquires and releases
uncontended locks. `handover` measures the time from the release of a contended lock until the next contender acquires it.

A generator runs either in an environment that contains only another system's client, or with another checkout of Quorate. It therefore
cannot import the load driver and the quantile function from this checkout's package. It imports them through the symbolic links
closed_loop.py and quantiles.py in this folder.
"""

import asyncio
import itertools
import json
import random
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from time import perf_counter
from typing import Protocol

from closed_loop import LoadDriver
from quantiles import quantile

KEY_COUNT = 10_000
VALUE = b"v" * 100
CONNECTIONS_MAX = 8
LOCKS_PER_LOOP = 100
HELD_S = 0.005
"""How long the `held-handover` benchmark holds the lock. This is long enough for the previous holder to rejoin the wait queue."""
# Each loop cycles through a precomputed random key sequence of this length, so that choosing a key adds no cost to the measurement.
WALK_LENGTH = 4_096


def key(number: int) -> str:
    return f"key-{number:08d}"


def walk() -> list[int]:
    return random.choices(range(KEY_COUNT), k=WALK_LENGTH)


def respond(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


class Cell(LoadDriver):
    """A load driver for one measurement. It prints @start and @end to notify the harness when the measured period begins and ends."""

    def begin_measuring(self) -> None:
        print("@start", flush=True)
        super().begin_measuring()

    def end_measuring(self) -> None:
        super().end_measuring()
        print("@end", flush=True)

    def longest_ms(self, start: float, end: float) -> float:
        """Returns the longest latency among the requests that were in flight at any time between `start` and `end`."""
        took = (ended - begun for begun, ended in self.spans() if begun <= end and ended >= start)
        return round(max(took, default=0.0) * 1000, 1)

    def error_count(self) -> int:
        """Returns the number of failed requests, and logs the first error."""
        if self.errors:
            print(f"first error: {self.first_error!r}", file=sys.stderr, flush=True)
        return self.errors.total()

    def report(self) -> None:
        took = self.latencies_ms()
        latencies = {"p50_ms": quantile(took, 0.5), "p99_ms": quantile(took, 0.99), "max_ms": took[-1]} if took else {}
        respond(errors=self.error_count(), ops_per_s=self.rate(), **latencies)


Lock = Callable[[str], AbstractAsyncContextManager[object]]
"""A function that returns the lock with the given name."""


async def take_own_locks(cell: Cell, lock: Lock, loop_number: int) -> None:
    async def take(number: int) -> None:
        async with lock(f"{loop_number}/{number}"):
            pass

    await cell.repeat(map(take, itertools.cycle(range(LOCKS_PER_LOOP))))


async def hand_over(cell: Cell, lock: Lock, released: list[float], held_s: float) -> None:
    """Acquires and releases a contended lock in a loop, and records the handover times.

    Each handover is timed from the moment at which the previous holder began to release the lock. That moment is stored in `released[0]`.
    """
    cell.recorded.append(spans := [])
    while not cell.stopping.is_set():
        async with lock("one"):
            spans.append((released[0], perf_counter()))
            if held_s:
                await asyncio.sleep(held_s)
            released[0] = perf_counter()


async def lock_loops(op: str, locks: list[Lock], in_flight: int, warm_s: float, measured_s: float) -> None:
    """Runs the lock or handover benchmark named by `op` and prints the results. `locks` has one lock factory for each connection."""
    cell, released = Cell(), [perf_counter()]
    held_s = HELD_S if op == "held-handover" else 0.0
    chosen = zip(range(in_flight), itertools.cycle(locks))
    loops = (take_own_locks(cell, lock, number) if op == "lock" else hand_over(cell, lock, released, held_s) for number, lock in chosen)
    await cell.measure(loops, measured_s, warm_s=warm_s)
    cell.report()


class Client(Protocol):
    """One connection of a Python client."""

    async def write(self, number: int) -> object: ...
    async def read(self, number: int) -> object: ...
    async def close(self) -> None: ...


Connect = Callable[[int], Coroutine[None, None, Client]]
"""A function that opens the connection with the given index."""


async def _measure(connect: Connect, connections_max: int, op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
    clients = [await connect(i) for i in range(min(in_flight, connections_max))]
    requests = itertools.cycle(client.write if op == "write" else client.read for client in clients)
    cell = Cell(Exception)  # Any exception from the client library counts as a failed request.
    await cell.measure((cell.repeat(map(next(requests), itertools.cycle(walk()))) for _ in range(in_flight)), measured_s, warm_s=warm_s)
    cell.report()
    for client in clients:
        await client.close()


async def _fill(connect: Connect) -> None:
    client = await connect(0)
    for first in range(0, KEY_COUNT, 100):
        await asyncio.gather(*(client.write(number) for number in range(first, first + 100)))
    await client.close()
    respond(filled=KEY_COUNT)


def no_locks(op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
    raise SystemExit(f"this client does not support the {op} benchmark")


def serve(
    connect: Connect,
    connections_max: int,
    run: Callable[[Coroutine[None, None, None]], None] = asyncio.run,
    locks: Callable[[str, int, float, float], None] = no_locks,
) -> None:
    """Handles requests until standard input is closed."""
    for line in sys.stdin:
        match line.split():
            case ["fill"]:
                run(_fill(connect))
            case [("write" | "read") as op, in_flight, warm_s, measured_s]:
                run(_measure(connect, connections_max, op, int(in_flight), float(warm_s), float(measured_s)))
            case [("lock" | "handover") as op, in_flight, warm_s, measured_s]:
                locks(op, int(in_flight), float(warm_s), float(measured_s))
            case _:
                raise SystemExit(f"the load generator does not recognize the request {line!r:.80}")
