"""Measures a three-node cluster with 5,000 connected clients, each of which holds a session, a lease and a watch.

Every client has default settings, so it connects to all three nodes. It attaches a key to its lease and watches that key. The benchmark
measures the following, in this order:

- the time until all clients are connected, and the resident memory that each of them adds to a node
- the CPU time of the nodes and the clients while the clients only keep their sessions, leases and watches alive
- the latency of single writes from one more client, compared with the same writes before the others connected
- the time from kill -9 of the leader until every client has written its key again and has received that change from its watch

The exit code is 1 if any lease is lost within one TTL after the failover. The clients run in a few processes at a low priority, because
they stand for programs on other machines.
"""

import asyncio
import gc
import multiprocessing
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import repeat
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import NamedTuple

import uvloop

from benchmarks.cluster import samples
from benchmarks.processes import BenchError, cores_used, resident_bytes
from benchmarks.quorate_cluster import Quorate
from benchmarks.run import Run
from quorate import Client, Lease, LeaseNotFound, SessionExpired, Watch, connect
from quorate.quantiles import quantile
from quorate.testkit import closed_loop

CLIENTS_PER_PROCESS = 1_000
CONNECTING_PER_PROCESS = 32
NICENESS = 5
TIMEOUT_S = 60
"""The timeout of every step. It only ends a run that hangs."""
VALUE = b"v" * 100


class Resident(NamedTuple):
    """One of the connected clients."""

    client: Client
    key: str
    lease: Lease
    watch: Watch

    async def write(self) -> None:
        """Writes the client's key, and waits until its watch has reported the change."""
        with suppress(LeaseNotFound):  # The lease is counted as lost.
            try:
                written = await self.client.put(self.key, VALUE, lease=self.lease)
            except SessionExpired:  # With more than 9,000 sessions, the cluster expires idle ones early.
                written = await self.client.put(self.key, VALUE, lease=self.lease)
            assert written.revision == (await anext(self.watch)).revision


async def run_clients(pipe: Connection, endpoints: list[str], numbers: range, ttl_s: float) -> None:
    """Runs the clients of one process. Each step waits for a message from the pipe, and responds with the number of lost leases."""
    residents: list[Resident] = []

    async def add(number: int) -> None:
        client, key = await connect(endpoints, timeout=TIMEOUT_S).start(), f"clients/{number}"
        resident = Resident(client, key, await client.lease(ttl=ttl_s), await client.watch(key).__aenter__())
        residents.append(resident)
        await resident.write()

    async def report() -> None:
        pipe.send(sum(resident.lease.lost.is_set() for resident in residents))
        await asyncio.to_thread(pipe.recv)

    await report()
    await closed_loop.measure(map(add, numbers), CONNECTING_PER_PROCESS)
    gc.freeze()  # A program with one client would not spend time on scanning the objects of a thousand.
    await report()
    await asyncio.gather(*(resident.write() for resident in residents))
    while True:
        await report()


def client_process(pipe: Connection, endpoints: list[str], numbers: range, ttl_s: float) -> None:
    os.nice(NICENESS)
    uvloop.run(run_clients(pipe, endpoints, numbers, ttl_s))


class Crowd:
    """The processes that run the clients."""

    def __init__(self) -> None:
        self.processes: dict[Connection, BaseProcess] = {}

    def start(self, endpoints: list[str], count: int, ttl_s: float) -> None:
        context = multiprocessing.get_context("spawn")
        for first in range(0, count, CLIENTS_PER_PROCESS):
            ours, theirs = context.Pipe()
            numbers = range(first, min(count, first + CLIENTS_PER_PROCESS))
            process = context.Process(target=client_process, args=(theirs, endpoints, numbers, ttl_s))
            process.start()
            self.processes[ours] = process
            theirs.close()
        self._lost_count()

    def step(self) -> int:
        """Runs the next step of `run_clients` in all processes, and returns the number of lost leases."""
        for pipe in self.processes:
            pipe.send(None)
        return self._lost_count()

    def _lost_count(self) -> int:
        try:
            if all(pipe.poll(TIMEOUT_S) for pipe in self.processes):
                return sum(pipe.recv() for pipe in self.processes)
        except EOFError:
            raise BenchError("a client process failed; see its traceback above") from None
        raise BenchError(f"the clients did not finish a step within {TIMEOUT_S} s")

    def end(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.join()


@contextmanager
def timed(what: str) -> Iterator[None]:
    begun = time.perf_counter()
    yield
    print(f"{what}: {time.perf_counter() - begun:.2f} s", flush=True)


async def write_latency(endpoints: list[str], seconds: float) -> str:
    async with connect(endpoints, timeout=TIMEOUT_S) as client:
        await client.put("active", VALUE)
        took = (await closed_loop.measure(map(client.put, repeat("active"), repeat(VALUE)), 1, seconds, drain=True)).latencies_ms()
    return f"p50 {quantile(took, 0.5):.2f} ms, p99 {quantile(took, 0.99):.2f} ms"


def measure(run: Run) -> None:
    count, seconds, ttl_s = run.options.count, run.options.secs, run.options.ttl
    cluster, crowd = Quorate(run.children, run.data / "quorate"), Crowd()
    run.stack.callback(crowd.end)
    cluster.start()
    print(f"write latency without other clients: {uvloop.run(write_latency(cluster.endpoints, seconds / 3))}")
    roles = cluster.roles()
    pids = [cluster.members[number].pid for number in roles.values()]
    empty = [resident_bytes(pid) for pid in pids]
    crowd.start(cluster.endpoints, count, ttl_s)
    with timed(f"time to connect {count:,} clients"):
        crowd.step()

    pids += [process.pid for process in crowd.processes.values()]
    used = cores_used(pids, seconds)
    grown = [(resident_bytes(pid) - start) / count / 1024 for pid, start in zip(pids, empty, strict=False)]
    for (role, number), kib, cores in zip(roles.items(), grown, used, strict=False):
        watches = samples(cluster.metrics(number), ["quorate_watches"])
        print(f"{role}: {kib:.1f} KiB of memory per client, {cores:.1%} of a core when idle, {watches:,.0f} watches")
    print(f"all clients together: {sum(used[len(roles) :]):.1%} of a core when idle")
    print(f"write latency with {count:,} idle clients: {uvloop.run(write_latency(cluster.endpoints, seconds / 3))}")

    leader = cluster.wait_leader()
    with timed("time from kill -9 of the leader until all clients have written again"):
        cluster.members[leader].kill()
        crowd.step()
    time.sleep(ttl_s)
    lost_count = crowd.step()
    print(f"leases lost: {lost_count:,}")
    if lost_count:
        raise BenchError("the clients did not renew all leases in time")
