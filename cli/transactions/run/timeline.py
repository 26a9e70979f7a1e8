"""Prints the steps of a transaction, and crashes the process at the step that `--crash-at` names.

Invariant: a line reports something that has happened. It comes from a participant, from the transaction's events or from the log.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from quorate import clock
from quorate.cli.output import Json
from quorate.cli.transactions.run.plan import CrashPoint, Mode, Plan
from quorate.cluster.node.process.termination import KILLED
from quorate.text import visible
from quorate.transactions import TransactionEvent

Report = Callable[[Json, str], None]


class Phases(NamedTuple):
    """The names that a protocol gives to its phases."""

    vote: str
    commit: str
    rollback: str


PHASES = {
    Mode.TWO_PHASE: Phases("prepare", "commit", "rollback"),
    Mode.THREE_PHASE: Phases("pre-commit", "do-commit", "rollback"),
    Mode.TCC: Phases("try", "confirm", "cancel"),
    Mode.SAGA: Phases("step", "", "compensate"),  # A saga has nothing left to do after the decision to commit.
}
CHECK, WORK = "can-commit", "work"


class Timeline:
    """The output of one run. `command` is the command line to which `--recover` can be added."""

    def __init__(self, plan: Plan, report: Report, command: str) -> None:
        self.gid = plan.recover or ""
        self.names: dict[str, str] = {}
        """The name of the participant that owns each branch."""
        self.pending: list[str] = []
        """The branches that other processes are to finish, and that have not been reported as finished."""
        self.finished: set[str] = set()
        self.is_commit: bool | None = None
        """The decision, once it is known."""
        self._phases = PHASES[plan.mode]
        self._crash_at = plan.crash_at
        self._report = report
        self._command = command
        self._width = max(map(len, ["alice", *plan.keys, *plan.servers]))
        self._began_s: float | None = None

    def line(self, phase: str, participant: str, result: str, detail: str = "", **fields: Json) -> None:
        now_s = clock.monotonic()
        self._began_s = self._began_s or now_s
        elapsed_ms = round((now_s - self._began_s) * 1000)
        document: dict[str, Json] = {"gid": self.gid, "elapsed_ms": elapsed_ms, "phase": phase, "participant": participant or None}
        text = f"{elapsed_ms:>5} ms  {phase:<10}  {participant:<{self._width}}  {': '.join(filter(None, (result, detail)))}"
        text = visible(text) + (f"\nnext: {fields['next']}" if fields.get("next") else "")
        with suppress(BrokenPipeError):  # A reader such as `head` must not decide the outcome.
            self._report(document | {"result": result, "detail": detail} | fields, text)

    @property
    def recovery_command(self) -> str:
        return f"{self._command} --recover {self.gid}"

    async def step(self, phase: str, name: str, work: Awaitable[str]) -> None:
        """Waits for a participant's work, which returns a description of itself, and reports how it ended."""
        try:
            detail = await work
        except asyncio.CancelledError:
            self.line(phase, name, "stopped", "it had not succeeded when the transaction timed out or was interrupted")
            raise
        except Exception as error:
            self._ended(phase, name, reason_of(error), is_success=False)
            raise
        self._ended(phase, name, detail, is_success=True)

    async def vote(self, name: str, work: Awaitable[str]) -> None:
        """Works like `step` for work whose success is the participant's vote."""
        await self.step(self._phases.vote, name, work)

    def _ended(self, phase: str, name: str, detail: str, *, is_success: bool) -> None:
        success, failure = ("done", "failed") if phase in (WORK, PHASES[Mode.SAGA].vote) else ("yes", "no")
        self.line(phase, name, success if is_success else failure, detail)
        if phase == self._phases.vote:
            self._reach(CrashPoint.FIRST_VOTE)

    def on_event(self, event: TransactionEvent) -> None:
        if event.kind == "prepare":
            self._ended(self._phases.vote, self.names[event.branch], event.error, is_success=not event.error)
        elif event.kind == "ready":
            self._reach(CrashPoint.BEFORE_DECISION)
        elif event.branch:
            self.on_finish(event.branch, event.error)
        else:
            self.on_decision(commit=event.kind == "commit")
            self._reach(CrashPoint.AFTER_DECISION)

    def on_decision(self, *, commit: bool, reason: str = "") -> None:
        if self.is_commit is None:
            self.is_commit = commit
            self.line("decision", "", "commit" if commit else "roll back", reason)

    def on_finish(self, branch: str, error: str = "") -> None:
        """Reports an attempt to finish a branch, unless the branch is already known to be finished."""
        phase = self._phases.commit if self.is_commit else self._phases.rollback
        if phase and branch not in self.finished:
            self.line(phase, self.names[branch], "failed" if error else "done", error.partition("\n")[0])
        if error:
            self.pending.append(branch)
        else:
            self.finished.add(branch)

    def _reach(self, point: CrashPoint) -> None:
        if point is self._crash_at:
            self.line("crash", "", point.value, "the caller exits without any cleanup", next=self.recovery_command)
            os._exit(KILLED)


def reason_of(error: BaseException) -> str:
    """Returns the first line of an error. SQLAlchemy's further lines repeat the statement."""
    return str(error).partition("\n")[0] or type(error).__name__
