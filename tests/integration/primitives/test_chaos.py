"""The chaos workloads for locks, semaphores and queues: their checkers accept correct primitives and reject broken ones."""

import asyncio
from contextlib import AbstractAsyncContextManager, nullcontext

import pytest

from quorate import BadRequest, Semaphore
from quorate.clock import BootClock, LoopTiming
from quorate.cluster.client.transaction import absent
from quorate.cluster.kv_api.commands import Comparison, Operation
from quorate.cluster.kv_api.queues import Exchanged
from quorate.cluster.kv_api.results import TxnResult
from quorate.primitives.backends.interface import Backend
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.memory import MemoryStore
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.primitives import PERMITS, PrimitivesWorkload, QueuesWorkload, SemaphoresWorkload
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity, Verdict
from tests.support.primitives.workloads import BUDGET, USES, WORKLOADS
from tests.support.waiting import PATIENCE_S, until

FAST = Load(clients=12, rate=20_000, keys=3)


class YieldingStore(MemoryStore):
    """A store that yields to other tasks before each transaction, as a cluster would."""

    async def transaction(
        self, comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None
    ) -> TxnResult:
        await asyncio.sleep(0)
        return await super().transaction(comparisons, then, otherwise)

    async def exchange_jobs(self, command: Operation) -> Exchanged:
        await asyncio.sleep(0)
        return await super().exchange_jobs(command)


class UncheckedStore(YieldingStore):
    """A store that gives a job to any worker, even if another holds it."""

    async def transaction(
        self, comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None
    ) -> TxnResult:
        kept = [each for each in comparisons if each != absent(each[1])]
        return await super().transaction(kept, then, otherwise)

    async def exchange_jobs(self, command: Operation) -> Exchanged:
        raise BadRequest("workers must claim their jobs with transactions")


async def verdict_of(kind: type[PrimitivesWorkload], store: MemoryStore) -> Verdict:
    """Returns the verdict of a run on this store."""

    class InMemory(kind):  # type: ignore[misc, valid-type]
        def _connect(self, address: str) -> AbstractAsyncContextManager[Backend]:
            return nullcontext(backend)

    backend = KeyBackend(store)
    clock = BootClock()
    with Recorder(now_ns=clock.now_ns, facts=kind.facts()) as recorder:
        async with InMemory(FAST, {"n1": ""}, recorder, clock, 1) as workload:
            workload.start()
            await until(lambda: workload.check() or workload.meter.acknowledged >= USES, "enough operations are acknowledged")
            await workload.stop()
            await workload.read_back("n1", PATIENCE_S)
        return check(recorder.history(), kind.models[0], BUDGET)


@pytest.mark.parametrize("kind", WORKLOADS)
async def test_correct_primitives_pass(kind: type[PrimitivesWorkload]) -> None:
    verdict = await verdict_of(kind, YieldingStore(LoopTiming()))

    assert Validity.VALID is verdict.answer, verdict


async def test_a_semaphore_that_admits_an_extra_holder_is_detected() -> None:
    class ExtraPermitWorkload(SemaphoresWorkload):
        def _semaphore(self, name: str, on: Backend, timeout_s: float) -> Semaphore:
            return Semaphore(name, permits=PERMITS + 1, on=on, timeout=timeout_s)

    verdict = await verdict_of(ExtraPermitWorkload, YieldingStore(LoopTiming()))

    assert Validity.INVALID is verdict.answer, verdict


async def test_a_queue_that_delivers_a_job_twice_is_detected() -> None:
    verdict = await verdict_of(QueuesWorkload, UncheckedStore(LoopTiming()))

    assert Validity.INVALID is verdict.answer, verdict
    assert "was dequeued more often than it was enqueued" in verdict.findings[0].why
