"""Compares the synchronous API with the asyncio client, and with kazoo on a real ZooKeeper ensemble.

It needs the `zookeeper` extra and `scripts/bench --install-peers`. All threads share one client, and kazoo connects to ZooKeeper's leader,
as Quorate's client does.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from itertools import cycle
from statistics import median

import uvloop
from kazoo.client import KazooClient

import quorate
from benchmarks.peers import check_server
from benchmarks.peers.zookeeper import ZooKeeper
from benchmarks.quorate_cluster import Quorate
from benchmarks.rounds import turns
from benchmarks.run import Run
from quorate import sync

THREAD_COUNT = 16
WARM_UP_ROUNDS = 3
"""The number of rounds that are discarded, so that ZooKeeper's JVM has compiled its hot paths."""
KEYS = [f"/k{number}" for number in range(1000)]
VALUE = b"x" * 100

Operation = Callable[[], object]


def latency_us(put: Callable[[str, bytes], object], seconds: float) -> float:
    """Returns the median latency of consecutive writes from one thread."""
    took, keys, until = [], cycle(KEYS), time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        put(next(keys), VALUE)
        took.append(time.perf_counter() - began)
    return median(took) * 1e6


async def asyncio_latency_us(client: quorate.Client, seconds: float) -> float:
    took, keys, until = [], cycle(KEYS), time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        await client.put(next(keys), VALUE)
        took.append(time.perf_counter() - began)
    return median(took) * 1e6


def per_second(operation_of: Callable[[int], Operation], seconds: float) -> float:
    """Returns how many operations all threads together complete per second. `operation_of` returns the operation of one thread."""

    def repeat(operation: Operation) -> int:
        count = 0
        while time.perf_counter() < began + seconds:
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


def compare(run: Run, title: str, contestants: Mapping[str, Callable[[float], float]]) -> None:
    for round_, _, name in turns(run.options.rounds, [title], contestants, warm_up=WARM_UP_ROUNDS):
        run.record(round_, title, name, contestants[name](run.options.secs))


def measure(run: Run) -> None:
    check_server("zookeeper")
    stack, children, folder = run.stack, run.children, run.data
    cluster, ensemble = Quorate(children, folder / "quorate"), ZooKeeper(children, folder / "zookeeper")
    for servers in cluster, ensemble:
        servers.start()
    client = stack.enter_context(sync.connect(cluster.endpoints))
    kazoo = KazooClient(ensemble.endpoints[ensemble.wait_leader()])
    kazoo.start()
    stack.callback(kazoo.stop)
    for key in KEYS:
        kazoo.create(key, VALUE)

    latencies: dict[str, Callable[[float], float]] = {"quorate.sync": partial(latency_us, client.put)}
    for name, make_loop in ("asyncio", None), ("uvloop", uvloop.new_event_loop):
        runner = stack.enter_context(asyncio.Runner(loop_factory=make_loop))
        other = runner.run(quorate.connect(cluster.endpoints).start())
        stack.callback(lambda runner=runner, other=other: runner.run(other.close()))
        latencies[name] = lambda seconds, runner=runner, other=other: runner.run(asyncio_latency_us(other, seconds))
    compare(run, "1 thread: median latency of a put, in microseconds", latencies | {"kazoo": partial(latency_us, kazoo.set)})

    loads = {"writes": (partial(writing, client.put), partial(writing, kazoo.set))}
    for title, count in ("lock cycles, one lock per thread", THREAD_COUNT), ("lock cycles, one lock for all", 1):
        loads[title] = partial(locking, partial(sync.Lock, on=client), count), partial(locking, kazoo.Lock, count)
    for title, (ours, theirs) in loads.items():
        contestants = {"quorate.sync": partial(per_second, ours), "kazoo": partial(per_second, theirs)}
        compare(run, f"{THREAD_COUNT} threads: {title}, per second", contestants)
