"""Compares the synchronous API with the asyncio client, and with kazoo on a real ZooKeeper ensemble.

Run it with `PYTHONPATH=scripts python -m benchmarks.threads [ROUNDS]`. It takes about two minutes with the default of nine rounds, and
needs the `zookeeper` extra and `scripts/bench --install-peers`. The contestants take turns within each round, and each ratio is the median
of the rounds' ratios. All threads share one client, and kazoo connects to ZooKeeper's leader, as Quorate's client does.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import median

import uvloop
from kazoo.client import KazooClient

import quorate
from benchmarks.machine import describe
from benchmarks.peers.zookeeper import ZooKeeper
from benchmarks.processes import Children
from benchmarks.quorate_cluster import Quorate
from quorate import sync

THREAD_COUNT = 16
TURN_S = 1.0
WARM_UP_ROUNDS = 3
"""The number of rounds that are discarded, so that ZooKeeper's JVM has compiled its hot paths."""
KEYS = [f"/k{number}" for number in range(1000)]
VALUE = b"x" * 100

Operation = Callable[[], object]


def latency_us(put: Callable[[str, bytes], object]) -> float:
    """Returns the median latency of consecutive writes from one thread."""
    took, keys, until = [], cycle(KEYS), time.perf_counter() + TURN_S
    while (began := time.perf_counter()) < until:
        put(next(keys), VALUE)
        took.append(time.perf_counter() - began)
    return median(took) * 1e6


async def asyncio_latency_us(client: quorate.Client) -> float:
    took, keys, until = [], cycle(KEYS), time.perf_counter() + TURN_S
    while (began := time.perf_counter()) < until:
        await client.put(next(keys), VALUE)
        took.append(time.perf_counter() - began)
    return median(took) * 1e6


def per_second(operation_of: Callable[[int], Operation]) -> float:
    """Returns how many operations all threads together complete per second. `operation_of` returns the operation of one thread."""

    def repeat(operation: Operation) -> int:
        count = 0
        while time.perf_counter() < began + TURN_S:
            operation()
            count += 1
        return count

    operations = [operation_of(number) for number in range(THREAD_COUNT)]
    with ThreadPoolExecutor(THREAD_COUNT) as pool:
        began = time.perf_counter()
        return sum(pool.map(repeat, operations)) / (time.perf_counter() - began)


def writing(put: Callable[[str, bytes], object], number: int) -> Operation:
    keys = cycle(KEYS[number::THREAD_COUNT])
    return lambda: put(next(keys), VALUE)


def locking(make_lock: Callable[[str], AbstractContextManager[object]], lock_count: int, number: int) -> Operation:
    lock = make_lock(f"/lock{number % lock_count}of{lock_count}")

    def acquire_and_release() -> None:
        with lock:
            pass

    return acquire_and_release


def compare(title: str, turns: Mapping[str, Callable[[], float]], rounds: int) -> None:
    """Prints the median of each contestant, and the ratio of the first contestant to each of the others."""
    results = [[turn() for turn in turns.values()] for _ in range(WARM_UP_ROUNDS + rounds)][WARM_UP_ROUNDS:]
    print(title)
    for index, name in enumerate(turns):
        ratios = sorted(each[0] / each[index] for each in results)
        ratio = f"   ratio {median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})" if index else ""
        print(f"  {name:<16}{median(each[index] for each in results):>9,.0f}{ratio}", flush=True)


def main() -> None:
    rounds = int(sys.argv[1]) if sys.argv[1:] else 9
    with ExitStack() as stack:
        folder, children = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="."))).resolve(), Children()
        stack.callback(children.end_all)
        print(describe(folder))
        cluster, ensemble = Quorate(children, folder / "quorate"), ZooKeeper(children, folder / "zookeeper")
        for servers in cluster, ensemble:
            servers.start()
            servers.wait_ready()
        client = stack.enter_context(sync.connect(cluster.endpoints))
        kazoo = KazooClient(ensemble.endpoints[ensemble.wait_leader()])
        kazoo.start()
        stack.callback(kazoo.stop)
        for key in KEYS:
            kazoo.create(key, VALUE)

        latencies: dict[str, Callable[[], float]] = {"quorate.sync": partial(latency_us, client.put)}
        for name, make_loop in ("asyncio", None), ("uvloop", uvloop.new_event_loop):
            runner = stack.enter_context(asyncio.Runner(loop_factory=make_loop))
            other = runner.run(quorate.connect(cluster.endpoints).start())
            stack.callback(lambda runner=runner, other=other: runner.run(other.close()))
            latencies[name] = lambda runner=runner, other=other: runner.run(asyncio_latency_us(other))
        compare("1 thread: median latency of a put, in microseconds", latencies | {"kazoo": partial(latency_us, kazoo.set)}, rounds)

        loads = {"writes": (partial(writing, client.put), partial(writing, kazoo.set))}
        for title, count in ("lock cycles, one lock per thread", THREAD_COUNT), ("lock cycles, one lock for all", 1):
            loads[title] = partial(locking, partial(sync.Lock, on=client), count), partial(locking, kazoo.Lock, count)
        for title, (ours, theirs) in loads.items():
            turns = {"quorate.sync": partial(per_second, ours), "kazoo": partial(per_second, theirs)}
            compare(f"{THREAD_COUNT} threads: {title}, per second", turns, rounds)


if __name__ == "__main__":
    main()
