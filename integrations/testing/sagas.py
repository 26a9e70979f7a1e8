"""Tells a test what its durable sagas are still doing, and when their next timer is due.

Invariant: work counts only if a coordinator of this process can do it now, so a test never waits for a worker that does not exist.
"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress

from quorate import isolation
from quorate.cluster.node.node import Node
from quorate.errors import BadRequest, QuorateError
from quorate.transactions.application.sagas.journal import describe
from quorate.transactions.application.sagas.registry import SagaRegistry
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import ACTIVE, Branch, capability
from quorate.transactions.model.sagas.records import Run, RunState
from quorate.transactions.model.sagas.status import STATE_NAMES
from quorate.transactions.node.coordinator.driver import RetryState
from quorate.transactions.node.service import TransactionsService

TIMED_ATTEMPTS_MAX = 100
"""The number of attempts after which skipped time no longer stops at each backoff. Thirty days contain more than 40,000 retries."""


class Sagas:
    """The runs of one test. Its methods run on the node's loop, and only read the application's objects."""

    def __init__(self, node: Node) -> None:
        self._node = node
        [self._service] = [service for service in node.services if isinstance(service, TransactionsService)]

    def _runs(self) -> list[Run]:
        assert self._service.driver is not None, "the only node is the leader"
        return list(self._service.driver.machine.runs.unfinished.values())

    def _due_branches(self, run: Run) -> list[tuple[Branch, RetryState]]:
        driver = self._service.driver
        if driver is None or (transaction := driver.machine.unfinished.get(run.gid)) is None:
            return []
        return [(branch, driver.attempts(run.gid, branch.id) or RetryState()) for branch in transaction.due_branches]

    def keep_alive(self, duration_ms: int) -> None:
        """Keeps the workers from appearing dead after time has been skipped."""
        assert self._service.sagas is not None, "the only node is the leader"
        for worker in self._service.sagas.scheduler._workers.values():
            worker.polled_ms += duration_ms

    def delays_ms(self) -> Iterator[int]:
        """Yields the time until each timer, deadline and retry."""
        for run in self._runs():
            yield from self._timers_ms(run, with_wakeup=run.pending is None or run.pending.attempt_count < TIMED_ATTEMPTS_MAX)
            for _, attempts in self._due_branches(run):
                if attempts.count < TIMED_ATTEMPTS_MAX and (delay_ms := attempts.next_ms - self._node.clock.now_ms()) > 0:
                    yield delay_ms

    def _timers_ms(self, run: Run, *, with_wakeup: bool = True) -> Iterator[int]:
        if run.has_timer and with_wakeup:
            yield run.due_ms - self._node.unix_ms()
        if run.decision == ACTIVE and not run.is_prepared:
            yield run.deadline_ms - self._node.unix_ms()

    def busy_runs(self, *, is_reachable: bool) -> list[Run]:
        """Returns the runs that make progress without more time, a signal or an operator."""
        coordinators = list(_coordinators()) if is_reachable else []
        return [
            run
            for run in self._runs()
            if min(self._timers_ms(run), default=1) <= 0 or any(self._has_work(run, *each) for each in coordinators)
        ]

    async def has_unrelayed_work(self) -> bool:
        """Returns True if a relay of this process has a start, or a signal for an existing run, or has delivered one during this call."""
        module = sys.modules.get("quorate.transactions.application.outbox.outbox")  # Importing it would require SQLAlchemy.
        relaying = [(each._store, each._relay, each._relay_loop) for each in isolation.tracked(module.Outbox)] if module else []
        counts = {relay: relay.command_count for _, relay, _ in relaying if relay is not None}
        for store, relay, loop in relaying:
            with suppress(QuorateError):  # The database is unreachable.
                if relay is not None and loop is not None and loop.is_running():
                    keys = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(store.saga_keys(), loop))
                    assert self._service.driver is not None, "the only node is the leader"
                    if any(key is None or self._service.driver.machine.runs.find(key) for key in keys):
                        loop.call_soon_threadsafe(relay.wake)
                        return True
        return any(relay.command_count != count for relay, count in counts.items())

    def _has_work(self, run: Run, registry: SagaRegistry, log: CoordinatorLog) -> bool:
        if run.state == RunState.READY or run.is_held:
            return registry.worker is not None and run.saga in registry.functions
        participants, now_ms = registry._participants, self._node.clock.now_ms()
        return any(id.gid == run.gid for id in list(participants.finishing)) or any(
            capability(branch) in participants.offers()
            and (not attempts.error or attempts.next_ms <= now_ms or log.is_unreported(run.gid, branch.id))
            for branch, attempts in self._due_branches(run)
        )


def _coordinators() -> Iterator[tuple[SagaRegistry, CoordinatorLog]]:
    for registry in isolation.tracked(SagaRegistry):
        with suppress(BadRequest):  # The coordinator has not been entered.
            if (log := registry.log.log).loop.is_running():
                yield registry, log


def is_between_handlers(runs: list[Run]) -> bool:
    """Returns True if the runs wait only for the delays of phase two, and skipping those cannot make a step or a handler time out."""
    is_in_phase_two = all(run.state >= RunState.CONFIRMING and not run.is_held for run in runs)
    return is_in_phase_two and not any(registry._participants.finishing for registry, _ in _coordinators())


def describe_run(run: Run) -> str:
    return f"{run.key} is {STATE_NAMES[run.state]}" + (f" at {describe(run.pending.kind, run.pending.name)}" if run.pending else "")
