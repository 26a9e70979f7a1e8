"""Makes one attempt at an action or a recorded value of a durable saga, and decides what follows from a failure.

Invariant: an attempt is in the log before it begins, so crashes count, and a refusal is believed only if no attempt has preceded it.
"""

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from quorate.backoff import Backoff
from quorate.errors import is_application_refusal
from quorate.logs import application_logger
from quorate.tasks import cancellation_count
from quorate.transactions.actions.actions import CompensableAction, SagaStep, TccAction, with_branch_key
from quorate.transactions.actions.failures import Failure, failure_of
from quorate.transactions.actions.retries import DURABLE_BACKOFF_S_MAX, durable_policy
from quorate.transactions.actions.writes import StepWrites, running_step
from quorate.transactions.client.host import ActionHost
from quorate.transactions.client.scopes import Scope
from quorate.transactions.errors import error_text
from quorate.transactions.records import TIMEOUT_MS_MAX
from quorate.transactions.resources import BranchId
from quorate.transactions.sagas.commands import EventKind
from quorate.transactions.sagas.journal import Journal, Suspended, describe
from quorate.transactions.sagas.records import Step, StepState
from quorate.transactions.sagas.values import decode, encode

DATABASE_BACKOFF_S = Backoff(0.2, DURABLE_BACKOFF_S_MAX, jitter=0.9)
"""The backoff of a database action. Without jitter, transactions that have conflicted would meet again."""


def _summary(error: BaseException) -> str:
    """Returns one line for operators. The further lines of a database's error contain the values of the statement."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    name, text = type(error).__name__, error_text(error).lstrip()
    return name if text == name else f"{name}: {text}".splitlines()[0]


class Attempt(ABC):
    """The next attempt at the journal's current step."""

    _retries = durable_policy({})
    _is_result_stored = False
    """True if a crash cannot lose the result, which can then share the log entry of the next step."""

    def __init__(self, host: ActionHost, journal: Journal, step: Step) -> None:
        self._life = host.life
        self._journal = journal
        self._step = step
        self._subject = describe(step.kind, step.name)
        self._encode = partial(encode, f"the result of {self._subject}")
        self._number = step.attempt_count - step.forgiven_count + 1

    @abstractmethod
    async def _call(self) -> bytes: ...

    @abstractmethod
    def _failure(self, error: BaseException, earlier_cancellation_count: int) -> Failure: ...

    def _delay_s(self, error: BaseException) -> float | None:
        """Returns the time until the next attempt, or None if the retry policy allows none."""
        return self._retries.delay_s(self._number) if self._retries.allows_retry(error, self._number) else None

    async def run(self) -> Step:
        """Returns the completed or refused step. Raises Suspended after any other outcome."""
        journal, step = self._journal, self._step
        if self._number > self._retries.attempts:
            raise self._give_up("its last attempt was interrupted")
        await journal.write(journal.event(step.kind, step.name, step.arguments))
        earlier_count = cancellation_count()
        try:
            step = step._replace(state=StepState.DONE, value=await self._call())
        except BaseException as error:
            if (failure := self._failure(error, earlier_count)) is Failure.STOPPED:
                raise
            if failure is not Failure.NO_EFFECT or self._life.scopes.failure is not None:
                raise self._on_failed(error, failure) from None
            journal.queue(refusal := journal.event(EventKind.REFUSED, error_text(error)))
            step = step._replace(state=StepState.REFUSED, error=refusal.text)
        else:
            journal.queue(journal.event(EventKind.RETURNED, data=step.value))
        if not self._is_result_stored:
            await journal.write()
        return step

    def _on_failed(self, error: BaseException, failure: Failure) -> Suspended:
        journal, text = self._journal, _summary(error)
        journal.queue(journal.event(EventKind.FAILED, text))
        delay_s = None if failure in (Failure.NO_EFFECT, Failure.DECLINED) else self._delay_s(error)
        if not is_application_refusal(error):
            trace = error if self._number == 1 else None
            application_logger().warning("a saga's step failed", run=journal.run.key, step=self._subject, reason=text, exc_info=trace)
        if misuse := error if failure is Failure.MISUSE else self._life.scopes.failure:  # A corrected release can continue.
            return journal.stop(EventKind.HALT, f"{self._subject} failed: {error_text(misuse)}")
        if delay_s is None:
            return self._give_up(text)
        return journal.stop(EventKind.RELEASE, f"{self._subject} failed: {text}", delay_s=min(delay_s, TIMEOUT_MS_MAX / 1000))

    def _give_up(self, reason: str) -> Suspended:
        return self._journal.stop(EventKind.ROLL_BACK, f"{self._subject} failed: {reason}")


class RecordAttempt(Attempt):
    def __init__(self, host: ActionHost, journal: Journal, step: Step, function: Callable[[], object]) -> None:
        super().__init__(host, journal, step)
        self._function = function

    async def _call(self) -> bytes:
        result = self._function()
        return self._encode(await result if inspect.isawaitable(result) else result)

    def _failure(self, error: BaseException, earlier_cancellation_count: int) -> Failure:
        return failure_of(error, earlier_cancellation_count, is_clean=True)


class ActionAttempt(Attempt):
    """`is_undecided` is False after the run's commit, when no handler of the action can run."""

    def __init__(self, host: ActionHost, journal: Journal, step: Step, action: CompensableAction[..., Any], *, is_undecided: bool) -> None:
        super().__init__(host, journal, step)
        self._action = action
        self._finishing = host.participants.finishing
        self._is_compensable = is_undecided and "cancel" in action.handlers
        self._branch = step.as_branch(journal.index, host.life.log.worker, journal.run.trace)
        self._id = BranchId(host.life.log.id, host.life.gid, self._branch.id)

    async def run(self) -> Step:
        scope = Scope(self._life.scopes, f"an attempt of {self._action.name}")
        scope.compensated_action = self._action.name if self._is_compensable else ""
        self._finishing.add(self._id)  # If this process is presumed dead, it must not compensate its own running step.
        try:
            return await super().run()
        finally:
            self._finishing.discard(self._id)
            scope.end()


class ExternalAttempt(ActionAttempt):
    _action: SagaStep[..., Any]

    async def run(self) -> Step:
        self._retries, self._writes = self._action.durable_retries, StepWrites(self._action.name)
        return await super().run()

    async def _call(self) -> bytes:
        args, kwargs = decode(self._step.arguments)
        if self._is_compensable:
            self._journal.unreported = self._branch
        with self._life.work_span("action", self._action.name, "saga"), with_branch_key(self._id), running_step(self._writes):
            value = self._encode(await self._action.function(*args, **kwargs))
        if self._is_compensable:
            self._journal.unreported = self._branch._replace(details=value)
        return value

    def _failure(self, error: BaseException, earlier_cancellation_count: int) -> Failure:
        return failure_of(error, earlier_cancellation_count, is_clean=self._step.attempt_count == 0 and self._writes.is_clean(error))


class DatabaseAttempt(ActionAttempt):
    _action: TccAction[..., Any]
    _is_result_stored = True

    async def _call(self) -> bytes:
        action, (args, kwargs) = self._action, decode(self._step.arguments)
        with self._life.work_span("action", action.name, "tcc"):
            return await action.resource.try_once(self._id, lambda session: action.function(session, *args, **kwargs), self._encode)

    def _failure(self, error: BaseException, earlier_cancellation_count: int) -> Failure:
        return failure_of(error, earlier_cancellation_count, is_clean=False, is_in_database=True)

    def _delay_s(self, error: BaseException) -> float:
        return DATABASE_BACKOFF_S.jittered(DATABASE_BACKOFF_S.delay(self._number - 1), Random(f"{self._id} {self._number}"))
