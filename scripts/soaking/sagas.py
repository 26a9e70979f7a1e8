"""The application's durable sagas. A run enters its number in one ledger, sleeps, waits for a signal, and enters it in the other ledger.

Invariant: a run ends as its plan says, whatever the faults, and the cluster forgets it after its retention.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from enum import StrEnum
from functools import partial

from quorate import QuorateError, SessionExpired
from quorate.cluster.client.requests import RETRYABLE
from quorate.transactions import Coordinator, Outcome, Refused, RolledBack, SagaContext, SagaRun, UnknownRun
from soaking.ledgers import Ledgers

RETENTION_S = 120.0
"""Longer than any outage, so that a result can still be read, and short enough that the number of retained runs soon levels off."""
FORGOTTEN_S = 3 * RETENTION_S
"""The time after which an ended run must be gone. The log's clock can fall behind during faults."""
PAUSE_S = 0.5
WORKER_LIFE_S = 3.0


class Plan(StrEnum):
    COMMIT = "commit"
    REFUSE = "refuse"
    TIME_OUT = "time_out"
    CANCEL = "cancel"


async def retried[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeats a call through any outage. The audit reports a call that never ends."""
    while True:
        with suppress(*RETRYABLE, SessionExpired):
            return await call()
        await asyncio.sleep(PAUSE_S)


class Sagas:
    def __init__(self, coordinator: Coordinator, ledgers: Ledgers) -> None:
        self._coordinator, self._ledgers = coordinator, ledgers
        self._saga = coordinator.saga("entries", version=1, retention=RETENTION_S)(self._enter_twice)
        self._worker = AsyncExitStack()
        self._ended = deque[tuple[float, SagaRun[int]]]()
        self.operations: dict[str, Callable[[], Awaitable[object]]] = {f"durable_{plan}": partial(self._run, plan) for plan in Plan}
        self.operations["worker_restart"] = self._restart_worker

    async def _enter_twice(self, saga: SagaContext, number: int, plan: str) -> int:
        first, second = self._ledgers.actions["saga"]
        await first(number)
        await saga.sleep(await saga.record("pause", random.random))
        try:
            signalled: int = await (saga.wait("number", timeout=PAUSE_S) if plan == Plan.TIME_OUT else saga.wait("number"))
        except TimeoutError:
            raise Refused(plan) from None
        await second(signalled)
        if plan == Plan.REFUSE:
            raise Refused(plan)
        return signalled

    async def _run(self, plan: Plan) -> None:
        number = self._ledgers.expect(Outcome.COMMITTED if plan is Plan.COMMIT else Outcome.ROLLED_BACK)
        try:
            run = await retried(partial(self._saga.start, str(number), number, plan.value))
            await asyncio.sleep(random.uniform(0, 4 * PAUSE_S))  # What follows can reach the run at any of its steps.
            if plan is Plan.CANCEL:
                await retried(partial(run.cancel, plan.value))
            elif plan is not Plan.TIME_OUT:
                await retried(partial(run.signal, "number", number))
            ending = str(await retried(run.result))
        except RolledBack as error:
            ending = error.message
        except QuorateError as error:
            raise AssertionError(f"no fault explains this error of run {number}") from error
        assert ending == str(number) if plan is Plan.COMMIT else plan in ending, f"run {number} should {plan}, but ended with: {ending}"
        self._ended.append((time.monotonic(), run))

    async def _restart_worker(self) -> None:
        """Replaces the worker. Half of the workers interrupt their steps instead of finishing them."""
        await self._worker.aclose()
        await self._worker.enter_async_context(self._coordinator.run_sagas(shutdown_timeout=random.choice((0, 5))))
        await asyncio.sleep(WORKER_LIFE_S)

    async def problems(self) -> list[str]:
        while self._ended and self._ended[0][0] < time.monotonic() - FORGOTTEN_S:
            with suppress(UnknownRun):
                return [f"Run {(await self._ended[0][1].status()).id} is still stored, {FORGOTTEN_S:g} s after its end."]
            self._ended.popleft()
        return []
