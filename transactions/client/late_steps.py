"""Compensates a saga step again if another process might have compensated it while it was still running here.

That happens when the coordinator presumes this process dead. Unlike a TCC action, a step has no barrier row that would stop it.

Invariant: a step stays here until this process has finished it, has seen its transaction committed or undecided after the step's end, or
has put the second compensation into the log. The original transaction may have ended, so that compensation gets one of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

from quorate.backoff import Backoff
from quorate.errors import QuorateError
from quorate.logs import application_logger
from quorate.tasks import BackgroundTasks
from quorate.transactions.commands import AlreadyDecided, ShowResult
from quorate.transactions.errors import error_text
from quorate.transactions.log import CALL_TIMEOUT_S, CoordinatorLog
from quorate.transactions.records import Branch, BranchState, State

BACKOFF_S = Backoff(1.0, 5.0)
"""The delays between checks. Most steps are finished during the first delay, and then cost no query."""
REPEAT_TIMEOUT_S = 60.0
"""The time for which second compensations are left to this process, unless it dies. It exceeds the time limit of a handler."""


class LateSteps:
    """The steps that have ended in this process at a time when their transaction might already have been rolled back."""

    def __init__(self) -> None:
        self._steps: dict[str, dict[str, Branch]] = {}
        self._logged: set[str] = set()
        """The transactions whose second compensations are in the log and have not finished."""
        self._tasks = BackgroundTasks()

    def __contains__(self, gid: str) -> bool:
        return bool(self._steps.get(gid)) or gid in self._logged

    def watch(self, log: CoordinatorLog, gid: str, steps: list[Branch], compensate: Callable[[Branch], Awaitable[object]]) -> None:
        if gid not in self._steps:
            self._steps[gid] = {}
            self._tasks.start(self._watch(log, gid, compensate))
        self._steps[gid].update((step.id, step) for step in steps)

    def on_finished(self, gid: str, branch: str) -> None:
        if gid in self._steps:
            self._steps[gid].pop(branch, None)

    async def _watch(self, log: CoordinatorLog, gid: str, compensate: Callable[[Branch], Awaitable[object]]) -> None:
        for check_index in count():
            await asyncio.sleep(BACKOFF_S.delay(check_index))
            try:
                if gid in self:
                    await self._check(log, gid, compensate)
            except Exception as error:
                application_logger().warning("could not check or repeat a compensation yet", gid=gid, reason=error_text(error))
            if gid not in self:
                del self._steps[gid]
                return

    async def _check(self, log: CoordinatorLog, gid: str, compensate: Callable[[Branch], Awaitable[object]]) -> None:
        steps = list(self._steps[gid].values())
        states: dict[str, BranchState] = {}
        match await log.look_up(gid):
            case ShowResult(transaction=record):
                states = {each.id: each.state for each in record.branches if record.state == State.ROLLED_BACK}
            case AlreadyDecided(state=state, reason=resolution):
                states = {each.id: BranchState.ROLLED_BACK for each in steps if state == State.ROLLED_BACK and not resolution}
            case _:
                self._give_up(gid, "the coordinator no longer has its outcome")
        due: list[Branch] = []
        for step in reversed(steps):
            if states.get(step.id) == BranchState.OPEN:
                break  # The leader orders this compensation in its turn, possibly from this process.
            if states.get(step.id) == BranchState.ROLLED_BACK and step.id in self._steps[gid]:
                due.insert(0, step)
            else:
                self.on_finished(gid, step.id)
        if due:
            await self._repeat(log, gid, due, compensate)

    async def _repeat(self, log: CoordinatorLog, gid: str, steps: list[Branch], compensate: Callable[[Branch], Awaitable[object]]) -> None:
        """Logs the compensations and attempts them once. The leader retries the remaining ones in any process of the service."""
        repeat_gid = log.new_gid()
        await log.begin(repeat_gid, [step.repeated(gid) for step in steps], phases=2, lasts=REPEAT_TIMEOUT_S)
        self._logged.add(gid)
        for step in steps:
            self.on_finished(gid, step.id)
        done: list[str] = []
        try:
            for step in reversed(steps):
                await compensate(step)
                done.append(step.repeated(gid).id)
        except Exception as error:
            application_logger().warning("a second compensation will be retried", gid=gid, retried_in=repeat_gid, reason=error_text(error))
        with suppress(QuorateError):  # The timeout also rolls the transaction back.
            reason = f"it compensates the late steps of transaction {gid} again"
            await log.decide(repeat_gid, commit=False, refused=done, reason=reason, timeout=CALL_TIMEOUT_S)
        while len(done) < len(steps):
            await asyncio.sleep(BACKOFF_S.first)
            with suppress(QuorateError):
                if await log.show(repeat_gid) is None:
                    break
        self._logged.remove(gid)

    def _give_up(self, gid: str, reason: str) -> None:
        application_logger().error(
            "if this transaction was rolled back, check that these steps were undone", gid=gid, steps=list(self._steps[gid]), reason=reason
        )

    async def close(self) -> None:
        """Gives the remaining steps one more check, and logs those that are left."""
        if any(gid in self for gid in self._steps):
            await asyncio.wait(self._tasks.running, timeout=BACKOFF_S.first + CALL_TIMEOUT_S)
        await self._tasks.close()
        for gid in filter(self._steps.get, self._steps):
            self._give_up(gid, "the Coordinator was closed")
        self._steps.clear()
        self._logged.clear()
