"""Counts the bytecodes that three simulated nodes and their client run for common operations.

`python -m tests.support.bytecodes` prints the counts per operation as JSON, by load and function. It needs a process of its own, because it
patches the simulator and needs empty caches. With a fixed `PYTHONHASHSEED`, the counts depend only on the source and the Python version.
"""

import asyncio
import gc
import json
import os
import random
import socket
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import lru_cache
from types import FrameType

from quorate import Lock, Queue
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.kv import decoder, lock_operations
from quorate.cluster.storage.verification import TailGuard
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator import host, loop
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions import Coordinator, SagaContext

Operation = Callable[[int], Awaitable[object]]
"""One operation of a load. Its argument is the number of the task that runs it."""

WARM_UP_COUNT = 6
"""The operations per task that open connections and sessions and fill caches before the count begins."""
SIMULATOR_MODULES = ("quorate.testkit.", "quorate.cluster.storage.memory_files")


def take_the_paths_of_real_nodes() -> None:
    """Replaces the simulator's defaults, which force the paths of an overloaded node."""
    host.WORK_STEP_S = 1e-6
    TailGuard.check = lambda self: None  # A real node limits the check to 0.2 % of its time.
    decoder._small_command = cached_per_process(decoder._command)
    lock_operations._decode_cached = cached_per_process(lock_operations._decode)


def cached_per_process(function: Callable[..., object]) -> Callable[..., object]:
    """Gives each simulated node its own cache, as real nodes have."""
    caches = defaultdict(lambda: lru_cache(decoder.CACHED_COUNT)(function))
    return lambda *arguments: caches[loop._PROCESS.get()](*arguments)


def count_bytecodes(work: Callable[[], object]) -> Counter[str]:
    """Returns the bytecodes that each of Quorate's functions runs in simulated processes during `work`."""
    counts: Counter[str] = Counter()

    def on_call(frame: FrameType, event: str, argument: object) -> Callable[..., None] | None:
        module = frame.f_globals.get("__name__", "")
        if loop._PROCESS.get() is None or not module.startswith("quorate.") or module.startswith(SIMULATOR_MODULES):
            return None
        function = f"{module.removeprefix('quorate.')}:{frame.f_code.co_qualname}"
        frame.f_trace_opcodes, frame.f_trace_lines = True, False

        def on_event(frame: FrameType, event: str, argument: object) -> None:
            if event == "opcode":
                counts[function] += 1

        return on_event

    sys.settrace(on_call)
    try:
        work()
    finally:
        sys.settrace(None)
    return counts


async def repeat(operation: Operation, task_count: int, repeat_count: int) -> None:
    async def work(task: int) -> None:
        for _ in range(repeat_count):
            await operation(task)

    await asyncio.gather(*map(work, range(task_count)))


def count_loads(cluster: SimulatedCluster) -> dict[str, dict[str, float]]:
    client, process = cluster.client("c1")
    ids = random.Random(0)
    coordinator = Coordinator(client, make_id=lambda size: ids.randbytes(size).hex(), service="shop")

    @coordinator.action
    async def step() -> None: ...

    @step.cancel
    async def compensate() -> None: ...

    async def saga(task: int) -> None:
        async with coordinator.begin():
            await step()

    @coordinator.saga("steps", version=1)
    async def steps(saga: SagaContext) -> None:
        for _ in range(5):
            await step()

    async def durable_saga(task: int) -> None:
        await (await steps.start(ids.randbytes(8).hex())).result()

    queue = Queue("jobs", on=client)

    async def job(task: int) -> None:
        async with await queue.get():
            pass

    async def lock(task: int) -> None:
        async with Lock(f"lock/{task}", on=client):
            pass

    async def put(task: int) -> None:
        await client.put(f"key/{task}", b"v" * 100)

    async def serve_sagas() -> None:
        await serving.enter_async_context(coordinator.run_sagas())

    serving = AsyncExitStack()

    def cost(operation: Operation, *, repeat_count: int, task_count: int = 1) -> dict[str, float]:
        cluster.run(process.spawn(repeat(operation, task_count, WARM_UP_COUNT)))
        counts = count_bytecodes(lambda: cluster.run(process.spawn(repeat(operation, task_count, repeat_count))))
        return {function: round(count / (task_count * repeat_count), 2) for function, count in sorted(counts.items())}

    costs = {
        "idle second": cost(lambda task: asyncio.sleep(1), repeat_count=3),
        "write": cost(put, repeat_count=40),
        "write, 64 in flight": cost(put, repeat_count=8, task_count=64),
        "read": cost(lambda task: client.get("key/0"), repeat_count=20),
        "lock": cost(lock, repeat_count=20),
        "lock, 64 in flight": cost(lock, repeat_count=3, task_count=64),
    }
    cluster.run(process.spawn(coordinator.__aenter__()))  # Only now, so that its background work is no part of the other loads.
    costs["saga"] = cost(saga, repeat_count=15)
    cluster.run(process.spawn(serve_sagas()))
    costs["durable saga of 5 steps"] = cost(durable_saga, repeat_count=3)
    cluster.run(process.spawn(repeat(lambda task: queue.put(b"v" * 100), 32, 6)))
    return costs | {"job": cost(job, repeat_count=10), "job, 16 workers": cost(job, repeat_count=4, task_count=16)}


def main() -> None:
    gc.disable()  # A collection runs finalizers at a moment that depends on what libraries have allocated.
    random.seed(0)
    # Messages would otherwise vary in size, because a lock names its holder's host and process, and a saga the path of its actions.
    socket.gethostname, os.getpid = lambda: "host", lambda: 1
    del globals()["__file__"]
    take_the_paths_of_real_nodes()
    with quiet_cluster(1, RunSettings(timer_rests=True, timing=TimingConfig(), groups=0)) as cluster:
        cluster.run_for(4 * SECOND)
        costs = count_loads(cluster)
        assert not cluster.loop.problems, cluster.loop.problems
    print(json.dumps(costs, indent=0))


if __name__ == "__main__":
    main()
