"""Takes 50,000 unfinished transactions through a failover of the coordinator's leader, on a three-node cluster.

Each transaction has two saga steps and a prepared write of one key. Half of the transactions are committed, but no process that can confirm
their steps is running. The other half are undecided. The benchmark then proceeds as follows:

1. It kills the coordinator's leader with SIGKILL, and checks that the new leader has every transaction.
2. The process that began the transactions disconnects, and a recovery process connects. The cluster rolls back the undecided transactions,
   and the recovery process confirms or compensates every step.
3. It verifies the handler calls and the key of every transaction.

Throughout, another client commits one small transaction after another, and requests the status report and the metrics once a second.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from multiprocessing import get_context

import uvloop

from benchmarks.cluster import call
from benchmarks.processes import BenchError, cpu_seconds, resident_bytes
from benchmarks.run import Run
from quorate import Client, QuorateError, connect
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.tasks import cancel_all
from quorate.testkit import closed_loop
from quorate.transactions import Coordinator
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP, Branch, Mode, began_ms, pack
from quorate.transactions.model.resources import BranchId, name_of_group
from quorate.transactions.node.coordinator.decisions import TRANSACTIONS_MAX

TIMEOUT_S = 300
"""The timeout of every step and of every transaction. It only ends a run that hangs."""
IN_FLIGHT = 256
STEPS = 1, 2
PREFIX = "order/"
POLL_S = 0.1
COMMIT_INTERVAL_S = 0.005
AFTER_FAILOVER_S = 1.0
"""How long the load continues after the failover, so that the longest pause includes the new leader's first scans."""

Calls = dict[int, list[int]]
"""For each transaction, the steps that were confirmed (as positive numbers) or compensated (as negative numbers), in order."""


async def leave_unfinished(client: Client, log: CoordinatorLog, number: int) -> None:
    """Does what an application does until it has decided a transaction (an even number) or is about to decide it (an odd number)."""
    gid, keys = log.new_gid(), name_of_group(DEFAULT_GROUP)
    branches = [
        *(Branch(f"reserve.{step}", Mode.ACTION, "", "reserve", pack(((number, step), {})), worker=log.worker) for step in STEPS),
        Branch(keys, Mode.XA, keys, details=pack({"group": DEFAULT_GROUP}), worker=log.worker),
    ]
    await log.begin(gid, branches, phases=2, lasts=TIMEOUT_S)
    prepare = commands.prepare(str(BranchId(log.id, gid, keys)), began_ms(gid), [], [], [(f"{PREFIX}{number}".encode(), b"", 0)])
    decoding.decode_prepare(await client.propose(commands.encode(prepare), timeout=TIMEOUT_S))
    if number % 2 == 0:
        await log.decide(gid, commit=True, ready=[branch.id for branch in branches], timeout=TIMEOUT_S)


class Bystander:
    """A client that commits small transactions and monitors the cluster, and records the time of each commit."""

    def __init__(self, cluster: LocalCluster, client: Client) -> None:
        self._cluster = cluster
        self._coordinator = Coordinator(client, service="benchmark")
        self._keys = self._coordinator.keys()
        self._group = client.group(GROUP)
        self._committed = asyncio.Event()
        self.log = Administration(client)
        self.commits: list[tuple[float, float]] = []
        """The start and end time of each committed transaction."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self._coordinator:
            tasks = asyncio.create_task(self._commit()), asyncio.create_task(self._monitor())
            try:
                yield
            finally:
                await cancel_all(*tasks)

    async def _commit(self) -> None:
        while True:
            began = time.monotonic()
            try:
                async with self._coordinator.begin():
                    await self._keys.put("bystander", "")
            except QuorateError as error:
                print(f"a new transaction failed: {error}")
            else:
                self.commits.append((began, time.monotonic()))
                self._committed.set()
            await asyncio.sleep(COMMIT_INTERVAL_S)

    async def _monitor(self) -> None:
        while True:
            await self.log.status(limit=100, timeout=TIMEOUT_S)
            with suppress(OSError, QuorateError):  # The leader may have just been killed.
                await asyncio.to_thread(call, f"http://{self._cluster.http_address(await self.leader())}/metrics")
            await asyncio.sleep(1)

    async def leader(self) -> str:
        return (await self._group.status()).node

    async def first_commit_begun_after(self, moment: float) -> float:
        while not self.commits or self.commits[-1][0] < moment:
            self._committed.clear()
            await self._committed.wait()
        return next(ended for began, ended in self.commits if began >= moment)

    def longest_pause_ms(self, since: float) -> float:
        return 1000 * max(later - earlier for (_, earlier), (_, later) in pairwise(self.commits) if earlier >= since)


async def recover(endpoints: str, count: int) -> tuple[Calls, float]:
    """Confirms and compensates steps until all transactions have ended. Returns the handler calls, and the time at which that was so."""
    client, calls = connect(endpoints, timeout=TIMEOUT_S), Calls()
    coordinator, log = Coordinator(client, service="benchmark"), Administration(client)

    @coordinator.action
    async def reserve(number: int, step: int) -> None: ...

    @reserve.confirm
    async def confirm(number: int, step: int) -> None:
        calls.setdefault(number, []).append(step)

    @reserve.cancel
    async def cancel(number: int, step: int) -> None:
        calls.setdefault(number, []).append(-step)

    async def has_sagas() -> bool:
        """Returns True unless the only unfinished transactions are the bystander's latest ones, which have a single branch."""
        report = await log.status(limit=100)
        return report.total > len(report.shown) or any(len(each.transaction.branches) > 1 for each in report.shown)

    async with client, coordinator, asyncio.timeout(TIMEOUT_S):
        while len(calls) < count or await has_sagas():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return calls, time.monotonic()


def recovery_process(endpoints: str, count: int) -> tuple[Calls, float]:
    return uvloop.run(recover(endpoints, count))


async def verify(client: Client, count: int, calls: Calls) -> None:
    written: set[int] = set()
    start = PREFIX.encode()
    while items := (await client.range(start, PREFIX + "~")).items:
        written.update(int(item.key[len(PREFIX) :]) for item in items)
        start = items[-1].key + b"\0"
    for number in range(count):
        steps = list(dict.fromkeys(calls.get(number, ())))  # A handler may be called again.
        found, expected = (sorted(steps), [1, 2]) if number % 2 == 0 else (steps, [-2, -1])
        if found != expected or (number in written) != (number % 2 == 0):
            raise BenchError(f"transaction {number} has the handler calls {steps}, and its key was written: {number in written}")
    if decoding.decode_prepared(await client.query(commands.encode(commands.prepared()), timeout=TIMEOUT_S))[0]:
        raise BenchError("some keys are still locked")
    print(f"verified {count:,} transactions; {sum(map(len, calls.values())) - len(STEPS) * count:,} handler calls were repeated")


async def fail_over(cluster: LocalCluster, processes: Executor, count: int) -> None:
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client, asyncio.timeout(TIMEOUT_S):
        bystander = Bystander(cluster, client)
        async with bystander.running():
            async with Coordinator(cluster.endpoints, service="benchmark") as owner:
                pids = [cluster.pid(name) for name in cluster.names]
                began, empty_bytes = time.monotonic(), sum(map(resident_bytes, pids))
                await closed_loop.measure((leave_unfinished(client, owner._opened(), number) for number in range(count)), IN_FLIGHT)
                print(f"created {count:,} unfinished transactions: {time.monotonic() - began:.1f} s")
                print(
                    f"memory per transaction: {(sum(map(resident_bytes, pids)) - empty_bytes) / len(pids) / count:,.0f} bytes on each node"
                )

                leader = await bystander.leader()
                killed = time.monotonic()
                cluster.kill(leader)  # This call blocks the loop, so no transaction begins while the leader is still alive.
                recovered = await bystander.first_commit_begun_after(killed)
                print(f"first new commit after kill -9 of the leader: {1000 * (recovered - killed):,.0f} ms")
                await asyncio.sleep(AFTER_FAILOVER_S)
                if (total := (await bystander.log.status(limit=1)).total) < count:
                    raise BenchError(f"the new leader has only {total} of {count} unfinished transactions")
            pids = [cluster.pid(name) for name in cluster.names if name != leader]
            began, began_cpu_s = time.monotonic(), sum(map(cpu_seconds, pids))
            calls, ended = await asyncio.wrap_future(processes.submit(recovery_process, cluster.endpoints, count))
            cpu_us = (sum(map(cpu_seconds, pids)) - began_cpu_s) / count * 1e6
            print(f"all finished: {ended - began:.1f} s, with {cpu_us:,.0f} µs of the nodes' CPU time per transaction")
            print(f"longest pause between new commits after the failover: {bystander.longest_pause_ms(recovered):,.0f} ms")
        await verify(client, count, calls)


def measure(run: Run) -> None:
    if (count := run.options.count) >= TRANSACTIONS_MAX:
        raise BenchError(f"--count must be from 1 to {TRANSACTIONS_MAX - 1}, got {count}")
    with ProcessPoolExecutor(1, get_context("spawn")) as processes:
        processes.submit(callable, recovery_process).result()  # The process starts and imports its modules before the measurement.
        uvloop.run(fail_over(run.cluster(), processes, count))
