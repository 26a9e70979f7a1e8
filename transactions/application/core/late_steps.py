"""Compensates a saga step again if another process might have compensated it while it was still running here.

That happens when the coordinator presumes this process dead. Unlike a TCC action, a step has no barrier row that would stop it.

Invariant: a step stays here until this process has finished it, has seen its transaction committed or undecided after the step's end, or
has put the second compensation into the log. The original transaction may have ended, so that compensation gets one of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from quorate.backoff import Backoff
from quorate.errors import QuorateError
from quorate.interruptions import exits_as_errors
from quorate.logs import application_logger
from quorate.tasks import BackgroundTasks
from quorate.transactions.model.commands import AlreadyDecided, ShowResult
from quorate.transactions.model.errors import error_text
from quorate.transactions.model.log import CALL_TIMEOUT_S, CoordinatorLog
from quorate.transactions.model.records import UNREPORTED_RESULT, Branch, BranchState, Mode, State

BACKOFF_S = Backoff(1.0, 5.0)
"""The delays between checks. Most steps are finished during the first delay, and then cost no query."""
REPEAT_TIMEOUT_S = 60.0
"""The time for which each second compensation is left to this process, unless it dies. It exceeds the time limit of a handler."""

Compensate = Callable[[Branch], Awaitable[object]]


class Repeat(NamedTuple):
    """A transaction that holds second compensations. It stays undecided during the first attempt, so that the leader does not compete."""

    gid: str
    steps: list[Branch]
    pending: set[str]
    """The ids of the steps that this process has not compensated yet."""


def saga_steps(branches: Iterable[Branch]) -> list[Branch]:
    return [each for each in branches if each.mode == Mode.ACTION and not each.resource]


class LateSteps:
    """The steps that have ended in this process at a time when their transaction might already have been rolled back."""

    def __init__(self) -> None:
        self._steps: dict[str, dict[str, Branch]] = {}
        self._repeats: dict[str, list[Repeat]] = {}
        """The unfinished repeats, by the gid of the original transaction."""
        self._given_up: dict[tuple[str, str], Callable[[], Awaitable[bool]]] = {}
        self._tasks = BackgroundTasks()
        self._lingering: list[asyncio.Task[None]] = []

    def __contains__(self, gid: str) -> bool:
        return bool(self._steps.get(gid)) or gid in self._repeats

    def watch(self, log: CoordinatorLog, gid: str, steps: list[Branch], compensate: Compensate) -> None:
        if gid not in self._steps:
            self._steps[gid] = {}
            self._tasks.start(self._watch(log, gid, compensate))
        logged = {id for repeat in self._repeats.get(gid, ()) for id in repeat.pending}
        self._steps[gid].update((step.id, step) for step in steps if step.id not in logged)

    def also_check(self, gid: str, branch: str, is_given_up: Callable[[], Awaitable[bool]]) -> None:
        """Adds a test for a watched step. A durable saga can compensate a failed step without rolling back."""
        self._given_up[gid, branch] = is_given_up

    def wait_for(self, task: asyncio.Task[None]) -> None:
        """Makes `close` wait for a task that lasts as long as steps are running in threads, because they may have to be compensated."""
        self._lingering = [*(each for each in self._lingering if not each.done()), task]

    def with_result(self, gid: str, branch: Branch) -> Branch:
        """Adds the result of a step that has ended here too late for the log."""
        late = self._steps.get(gid, {}).get(branch.id)
        return branch._replace(details=late.details) if late is not None and branch.details == UNREPORTED_RESULT else branch

    def on_finished(self, gid: str, branch: str) -> None:
        if gid in self._steps:
            self._steps[gid].pop(branch, None)
        for repeat in self._repeats.get(gid, ()):
            repeat.pending.discard(branch)

    async def _watch(self, log: CoordinatorLog, gid: str, compensate: Compensate) -> None:
        steps = self._steps[gid]
        for check_index in count():
            await asyncio.sleep(BACKOFF_S.delay(check_index))
            if steps and (repeat := await self.begin_repeat(log, gid, list(steps.values()))):
                self._tasks.start(self._attempt(log, gid, repeat, compensate))
            if not steps:
                del self._steps[gid]
                self._given_up = {key: check for key, check in self._given_up.items() if key[0] != gid}
                return

    async def begin_repeat(self, log: CoordinatorLog, gid: str, steps: list[Branch]) -> Repeat | None:
        """Logs a second compensation for the steps that the log shows as compensated. Returns None if nothing has been logged."""
        watched = self._steps.get(gid, {})
        try:
            if not (due := await self._compensated(log, gid, steps, watched)):
                return None
            opening = await log.opening(f"late steps of {gid}", "")
            repeat = Repeat(log.new_gid(), due, {step.id for step in due})
            await log.begin(repeat.gid, [step.repeated(gid) for step in due], phases=2, lasts=REPEAT_TIMEOUT_S * len(due), opening=opening)
        except QuorateError as error:
            application_logger().warning("could not check for late steps yet", gid=gid, reason=error_text(error))
            return None
        self._repeats.setdefault(gid, []).append(repeat)
        for step in due:
            watched.pop(step.id, None)
            if step.details:
                with suppress(QuorateError):  # A handler must cope without the result in any case.
                    await log.store_result(repeat.gid, step.repeated(gid).id, step.details, timeout=CALL_TIMEOUT_S)
        return repeat

    async def _compensated(self, log: CoordinatorLog, gid: str, steps: list[Branch], watched: dict[str, Branch]) -> list[Branch]:
        """Returns the steps that another process has compensated, and removes those that need nothing more from `watched`."""
        was_watched = set(watched)
        states: dict[str, BranchState] = {}
        match await log.look_up(gid):
            case ShowResult(transaction=record):
                states = {each.id: each.state for each in record.branches if record.state == State.ROLLED_BACK}
            case AlreadyDecided(state=state, reason=resolution):
                states = {each.id: BranchState.ROLLED_BACK for each in steps if state == State.ROLLED_BACK and not resolution}
            case _ if watched:
                self._give_up(gid, "the coordinator no longer has its outcome")
        for step in steps:
            if step.id not in states and (is_given_up := self._given_up.get((gid, step.id))) is not None and await is_given_up():
                states[step.id] = BranchState.ROLLED_BACK
        finished_here = was_watched - watched.keys()
        due: list[Branch] = []
        for step in reversed(steps):
            if states.get(step.id) == BranchState.OPEN:
                break  # The leader orders this compensation in its turn, possibly from this process.
            if states.get(step.id) == BranchState.ROLLED_BACK and step.id not in finished_here:
                due.insert(0, step)
            else:
                watched.pop(step.id, None)
        return due

    async def _attempt(self, log: CoordinatorLog, gid: str, repeat: Repeat, compensate: Compensate) -> None:
        try:
            for step in reversed(repeat.steps):
                with exits_as_errors():
                    await compensate(step)
        except Exception as error:
            application_logger().warning("a second compensation will be retried", gid=gid, reason=error_text(error))
        await self.end_attempt(log, gid, repeat)

    async def end_attempt(self, log: CoordinatorLog, gid: str, repeat: Repeat) -> None:
        """Leaves the pending compensations to the leader, which retries them in any process of the service."""
        done = [step.repeated(gid).id for step in repeat.steps if step.id not in repeat.pending]
        with suppress(QuorateError):  # The timeout also rolls the transaction back.
            await log.decide(repeat.gid, commit=False, refused=done, reason="its steps need a second compensation", timeout=CALL_TIMEOUT_S)
        self._tasks.start(self._await_end(log, gid, repeat))

    async def _await_end(self, log: CoordinatorLog, gid: str, repeat: Repeat) -> None:
        while repeat.pending:
            await asyncio.sleep(BACKOFF_S.first)
            with suppress(QuorateError):
                if await log.show(repeat.gid) is None:
                    break
        self._repeats[gid].remove(repeat)
        if not self._repeats[gid]:
            del self._repeats[gid]

    def _give_up(self, gid: str, reason: str) -> None:
        application_logger().error(
            "if this transaction was rolled back, check that these steps were undone", gid=gid, steps=list(self._steps[gid]), reason=reason
        )

    async def close(self) -> None:
        """Waits for the steps that are still running, gives the remaining steps one more check, and logs those that are left."""
        if lingering := [task for task in self._lingering if not task.done()]:
            application_logger().warning("the Coordinator closes when the threads of its steps have ended")
            await asyncio.gather(*lingering)
        if self._repeats or any(self._steps.values()):
            with suppress(TimeoutError):
                async with asyncio.timeout(BACKOFF_S.first + CALL_TIMEOUT_S):
                    await self._tasks.wait()
        await self._tasks.close()
        for gid in filter(self._steps.get, self._steps):
            self._give_up(gid, "the Coordinator was closed")
        self._steps.clear()
        self._repeats.clear()
