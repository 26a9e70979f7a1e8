"""Measures the cost of 50,000 waiting runs of a durable saga, on a three-node cluster with one connected worker.

Each run has made one step, and waits for a signal with a timeout. The benchmark compares the nodes' resident memory and CPU time with those
before the first run. It then kills the coordinator's leader with SIGKILL, signals every run, and verifies the results.
"""

import asyncio
import time
from collections import Counter

import uvloop

from benchmarks.processes import BenchError, cores_used, resident_bytes
from benchmarks.run import Run
from benchmarks.workloads.idle import SETTLE_S
from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.testkit import closed_loop
from quorate.transactions import Coordinator, SagaContext
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.sagas.log import SagaLog

IN_FLIGHT = 64
TIMEOUT_S = 1_800
"""The timeout of the whole benchmark and of each wait. It only ends a benchmark that hangs."""


async def _measure(cluster: LocalCluster, count: int, idle_s: float) -> None:
    client, pids, calls = connect(cluster.endpoints), [cluster.pid(name) for name in cluster.names], Counter[int]()
    coordinator, log = Coordinator(client, service="benchmark"), SagaLog(CoordinatorLog(client))

    @coordinator.action
    async def reserve(order: int) -> None:
        calls[order] += 1

    @reserve.cancel
    async def release(order: int) -> None: ...

    @coordinator.saga("checkout", version=1)
    async def checkout(saga: SagaContext, order: int) -> object:
        await reserve(order)
        return await saga.wait("paid", timeout=TIMEOUT_S)

    async def report_idle(label: str) -> list[int]:
        await asyncio.sleep(min(idle_s, SETTLE_S))
        print(f"idle CPU time of all nodes {label}: {1000 * sum(await asyncio.to_thread(cores_used, pids, idle_s)):.1f} ms per second")
        return list(map(resident_bytes, pids))

    async def pay(order: int) -> None:
        run = checkout.get(f"order-{order}")
        await run.signal("paid", order)
        if (result := await run.result()) != order or calls[order] != 1:
            raise BenchError(f"order {order} has the result {result!r}, and its step ran {calls[order]} times")

    async with client, coordinator, coordinator.run_sagas(concurrency=4 * IN_FLIGHT), asyncio.timeout(TIMEOUT_S):
        empty_bytes, began = await report_idle("without runs"), time.monotonic()
        await closed_loop.measure((checkout.start(f"order-{order}", order) for order in range(count)), IN_FLIGHT)
        while (await log.summaries())[0].counts != {"waiting": count}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print(f"started {count:,} runs: {time.monotonic() - began:.1f} s")
        per_run = sorted((full - empty) // count for full, empty in zip(await report_idle("with waiting runs"), empty_bytes))
        print(f"memory per run: {per_run[0]:,} to {per_run[-1]:,} bytes on a node")
        cluster.kill((await client.group(GROUP).status()).node)
        began = time.monotonic()
        await pay(0)
        print(f"first result after kill -9 of the leader: {1000 * (time.monotonic() - began):,.0f} ms")
        await closed_loop.measure(map(pay, range(count)), IN_FLIGHT)
        print(f"signalled and verified {count:,} runs: {time.monotonic() - began:.1f} s")


def measure(run: Run) -> None:
    uvloop.run(_measure(run.cluster(), run.options.count, run.options.secs))
