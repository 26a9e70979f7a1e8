"""A runner's view of one run's journal during one epoch: it hands out the recorded steps, and logs the new ones.

Invariant: once `stop` has been called, the function can do nothing more, whatever it catches. The reason for the first stop is logged after
the function has unwound, so its cleanup code never overlaps with the next runner.
"""

import asyncio
from itertools import count

from quorate.backoff import Backoff
from quorate.errors import BadRequest, QuorateError
from quorate.logs import application_logger
from quorate.text import storable
from quorate.transactions.errors import error_text
from quorate.transactions.log import TEXT_LENGTH_MAX
from quorate.transactions.owners import plain_name
from quorate.transactions.records import Branch
from quorate.transactions.sagas.commands import Accepted, AdvanceRun, Event, EventKind
from quorate.transactions.sagas.log import SagaLog
from quorate.transactions.sagas.records import Run, Step, StepKind

WRITE_BACKOFF_S = Backoff(0.1, 5.0)
"""The backoff while the cluster is unavailable or its quota is full. A runner keeps its results until they can be logged."""
CHANGED = "restore the function and declare the change as a new version, or pass varying values through `saga.record`"


class Suspended(BaseException):
    """Unwinds the function of a durable saga, which may continue later in any process. Do not catch it."""


class Journal:
    def __init__(self, log: SagaLog, run: Run) -> None:
        self._log = log
        self.run = run
        self.index = -1
        """The position of the function's current or last operation."""
        self.is_stopped = False
        self.last_event: Event | None = None
        """The event with which a stopped runner gives the run up, or None if it no longer holds the run."""
        self.unreported: Branch | None = None
        """The branch of an external step that has begun here, until the coordinator has accepted a later command."""
        self._queued: list[Event] = []
        self._sequence = 0

    def next_step(self, kind: StepKind, *names: str) -> Step | None:
        """Moves to the next position and returns its step, if it has one. Raises BadRequest unless the step has one of the names."""
        self.index += 1
        if self.index >= len(self.run.steps):
            return None
        step = self.run.steps[self.index]
        if step.kind != kind or (plain_name(step.name) if kind == StepKind.ACTION else step.name) not in names:
            raise self.mismatch(f"the function now reaches {describe(kind, names[0])}")
        return step

    def check_end(self) -> None:
        """Moves past the function's last operation. Raises BadRequest if the journal continues."""
        self.index += 1
        if self.index < len(self.run.steps):
            raise self.mismatch("the function now ends before it")

    def mismatch(self, difference: str, remedy: str = CHANGED) -> BadRequest:
        step = self.run.steps[self.index]
        return BadRequest(f"step {self.index + 1} of the journal is {describe(step.kind, step.name)}, but {difference}; {remedy}")

    def event(self, kind: int, text: str = "", data: bytes = b"", delay_s: float = 0) -> Event:
        return Event(int(kind), self.index, text and storable(text, TEXT_LENGTH_MAX), data, round(delay_s * 1000))

    def queue(self, event: Event) -> None:
        """Adds the end of an attempt to the next command."""
        self._queued.append(event)

    async def write(self, *events: Event) -> None:
        """Logs the queued events and these. Raises Suspended unless the function may continue."""
        if not await self._send(events, is_patient=True):
            self.is_stopped, self.last_event = True, None
            raise Suspended

    def stop(self, kind: EventKind, text: str = "", data: bytes = b"", delay_s: float = 0) -> Suspended:
        if not self.is_stopped:
            self.is_stopped, self.last_event = True, self.event(kind, text, data, delay_s)
        return Suspended()

    async def close(self, *, is_patient: bool) -> None:
        """Logs the last event. If the coordinator rejects it, the run is stuck instead."""
        if self.last_event is not None:
            try:
                await self._send((self.last_event,), is_patient=is_patient)
            except BadRequest as error:
                self.last_event = self.event(EventKind.HALT, error.message)
                await self._send((self.last_event,), is_patient=is_patient)

    async def _send(self, events: tuple[Event, ...], *, is_patient: bool) -> bool:
        """Returns True if this runner still holds the run. With `is_patient`, only a rejection or a cancellation ends the attempts."""
        self._sequence += 1
        command = AdvanceRun(self.run.gid, self.run.runner, self.run.epoch, self._sequence, (*self._queued, *events))
        for retry_index in count():
            try:
                await self._log.log.group_commit.wait()
                result = await self._log.write(command)
                break
            except QuorateError as error:
                if isinstance(error, BadRequest) or not is_patient:
                    raise
                if retry_index == 0:
                    application_logger().warning("a saga's progress cannot be logged yet", run=self.run.key, reason=error_text(error))
                await asyncio.sleep(WRITE_BACKOFF_S.delay(retry_index))
        if not isinstance(result, Accepted):
            return False
        self._queued, self.unreported = [], None
        return result.is_running


def describe(kind: int, name: str) -> str:
    return f"the action {plain_name(name)}" if kind == StepKind.ACTION else f"saga.{StepKind(kind).name.lower()}({name and repr(name)})"
