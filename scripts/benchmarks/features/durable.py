"""Durable sagas with empty steps, beside DBOS. Quorate has asyncio workers, and DBOS has threads, which is its faster API."""

import threading
import time
from collections.abc import Iterator
from functools import partial

from dbos import DBOS

from benchmarks.features.cases import Case, Servers, both, numbers, repeated, wait
from quorate.transactions import Coordinator, Saga, SagaContext

RESULT = "x" * 100
SHORT_SLEEP_S, LONG_SLEEP_S = 0.001, 0.11
"""A run keeps its worker during the first, and is suspended during the second."""


def saga(servers: Servers) -> Iterator[Case]:
    coordinator, progress = Coordinator(servers.cluster, service="saga"), threading.Semaphore(0)
    options = {"log_level": "ERROR", "run_admin_server": False, "db_engine_kwargs": {"pool_pre_ping": False}}
    DBOS(config={"name": "features", "system_database_url": servers.database(), **options})

    @coordinator.action
    async def step(reports: bool = False) -> str:
        if reports:
            progress.release()
        return RESULT

    @coordinator.saga("steps", version=1)
    async def steps(saga: SagaContext, count: int, sleep_s: float = 0) -> None:
        await saga.commit()
        for _ in range(count):
            if sleep_s:
                await saga.sleep(sleep_s)
            await step()

    @coordinator.saga("signals", version=1)
    async def signals(saga: SagaContext, count: int) -> None:
        await saga.commit()
        for _ in range(count):
            await saga.receive("next")
            await step(reports=True)

    @coordinator.saga("parent", version=1)
    async def parent(saga: SagaContext, count: int) -> None:
        await saga.commit()
        await saga.gather(steps.child(2) for _ in range(count))

    @DBOS.step()
    def their_step(reports: bool = False) -> str:
        if reports:
            progress.release()
        return RESULT

    @DBOS.workflow()
    def their_steps(count: int, sleep_s: float = 0) -> None:
        for _ in range(count):
            if sleep_s:
                DBOS.sleep(sleep_s)
            their_step()

    @DBOS.workflow()
    def their_signals(count: int) -> None:
        for _ in range(count):
            DBOS.recv("next")
            their_step(reports=True)

    @DBOS.workflow()
    def their_parent(count: int) -> None:
        for child in [DBOS.start_workflow(their_steps, 2) for _ in range(count)]:
            child.get_result()

    async def finish(declared: Saga, *arguments: float) -> None:
        await (await declared.start(f"run-{time.time_ns()}-{next(numbers)}", *arguments)).result()

    def our_dialogue(count: int) -> None:
        run = wait(signals.start(f"run-{time.time_ns()}", count))
        for index in range(count):
            wait(run.signal("next", index, id=str(index)))
            progress.acquire()
        wait(run.result())

    def their_dialogue(count: int) -> None:
        run = DBOS.start_workflow(their_signals, count)
        for index in range(count):
            DBOS.send(run.workflow_id, index, "next")
            progress.acquire()
        run.get_result()

    DBOS.launch()
    wait(coordinator.__aenter__())
    wait((worker := coordinator.run_sagas()).__aenter__())
    yield both("2-steps", "DBOS", 48, partial(finish, steps, 2), partial(their_steps, 2))
    yield both("2-steps-16", "DBOS", 96, partial(finish, steps, 2), partial(their_steps, 2), 16)
    yield both("200-steps", "DBOS", 1, partial(finish, steps, 200), partial(their_steps, 200))
    for name, count, sleep_s in ("wake-100", 100, SHORT_SLEEP_S), ("long-wake-10", 10, LONG_SLEEP_S):
        yield Case(name, "DBOS", count, repeated(partial(finish, steps, count, sleep_s), 1), partial(their_steps, count, sleep_s))
    yield Case("signal-20", "DBOS", 20, partial(our_dialogue, 20), partial(their_dialogue, 20))
    yield both("children-30", "DBOS", 1, partial(finish, parent, 30), partial(their_parent, 30))
    wait(worker.__aexit__(None, None, None))
