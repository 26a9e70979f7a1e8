"""Judges AT mode by plain local transactions.

A case is committed, rolled back, and rolled back after an outsider's change, each time from the initial rows. Every step returns what it
returns on the twin. After a commit the two databases are equal. After a rollback the subject is as before, except for columns that a
trigger sets. A refused step leaves nothing behind. The outcome is `mixed` only after an outsider's change, which is always intact.
"""

import asyncio
import re
import traceback
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass, field, replace

from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate import BadRequest
from quorate.transactions import Mixed, Outcome
from tests.support.transactions.at.differential import dumps
from tests.support.transactions.at.differential.cases import Case, Guard, Sql, Step
from tests.support.transactions.at.differential.twins import Twins

TRANSACTION_S_MAX = 60
"""Only a transaction that hangs reaches this timeout."""


@dataclass
class Verdict:
    """What happened in one case. Refusals and errors are listed by the index of their step."""

    case: Case
    refusals: dict[int, str] = field(default_factory=dict)
    errors: dict[int, str] = field(default_factory=dict)
    """The steps that failed in both databases."""
    outsider_outcome: Outcome | None = None
    failure: str = ""


class _Difference(Exception):
    """AT mode did something that a plain transaction does not do."""


class _Stop(Exception):
    """Rolls a transaction or a savepoint back."""


@dataclass
class _Run:
    """The record of one transaction in one database."""

    results: dict[int, object] = field(default_factory=dict)
    """What each step that was not refused returned or raised."""
    refusals: dict[int, str] = field(default_factory=dict)
    step_index: int = -1
    ended_by: Exception | None = None
    outcome: Outcome | None = None


async def _run_step(session: AsyncSession, index: int, step: Step, run: _Run) -> None:
    run.step_index = index
    try:
        async with session.begin_nested() if step.guard in (Guard.SAVEPOINT, Guard.DISCARD) else nullcontext():
            result = await step.run(session)
            await session.flush()
            run.results[index] = result
            if step.guard is Guard.DISCARD:
                raise _Stop
    except _Stop:
        pass
    except BadRequest as refusal:
        run.refusals[index] = str(refusal)
        if not isinstance(step.run, Sql):  # The earlier statements of the function remain, so only a rollback removes the step.
            raise
    except SQLAlchemyError as error:
        run.results[index] = error
        if step.guard is Guard.NONE:
            raise


def _sessions(steps: dict[int, Step]) -> list[dict[int, Step]]:
    sessions: list[dict[int, Step]] = []
    for index, step in steps.items():
        if step.starts_session or not sessions:
            sessions.append({})
        sessions[-1][index] = step
    return sessions


def _require_none(when: str, differences: Iterable[str]) -> None:
    if lines := list(differences):
        raise _Difference("\n  ".join([f"{when}:", *lines]))


class _Check:
    """Checks one case. `steps` shrinks to the steps that AT mode can commit."""

    def __init__(self, twins: Twins, case: Case, is_plain: bool) -> None:
        self.twins, self.case, self.schema, self.is_plain = twins, case, case.schema, is_plain
        self.steps = dict(enumerate(case.steps))
        self.verdict = Verdict(case)

    async def commit(self) -> None:
        """Repeats the transaction until it commits. An attempt that ends early is checked as a rollback."""
        while self.steps:
            await self.twins.reset(self.schema)
            before = await self.twins.subject.dump(self.schema)
            run = await self._on_subject()
            twin = await self._on_twin(run)
            self._compare_results(twin, run)
            if run.ended_by is None:
                self._require_outcome(run, Outcome.COMMITTED)
                both = [await side.dump(self.schema) for side in (self.twins.twin, self.twins.subject)]
                _require_none("after the commit", dumps.after_commit(self.schema.tables, *both, hide_keys=self.twins.sequences_differ))
                return
            await self._require_restored(run, before)
            if isinstance(run.ended_by, BadRequest):
                self._leave_out_refused(run)
            elif run.results.get(run.step_index) is run.ended_by:
                self.steps[run.step_index] = replace(self.steps[run.step_index], guard=Guard.SAVEPOINT)
            else:
                raise run.ended_by

    def _leave_out_refused(self, run: _Run) -> None:
        """A refusal at the end of a session names no step, so the steps of that session are first tried in a session each."""
        session = next(session for session in _sessions(self.steps) if run.step_index in session)
        if len(session) == 1:
            self.verdict.refusals.setdefault(run.step_index, str(run.ended_by))
            del self.steps[run.step_index]
        else:
            self.steps |= {index: replace(step, starts_session=True) for index, step in session.items()}

    async def roll_back(self) -> None:
        async def stop() -> None:
            raise _Stop

        await self.twins.reset(self.schema)
        before = await self.twins.subject.dump(self.schema)
        run = await self._on_subject(stop)
        self._compare_results(await self._on_twin(run), run)
        if not isinstance(run.ended_by, _Stop | Mixed):
            raise run.ended_by
        await self._require_restored(run, before)

    async def roll_back_after_outsider(self) -> None:
        subject = self.twins.subject
        await self.twins.reset(self.schema)
        self.twins.sequences_differ = True
        versions = [await subject.dump(self.schema)]
        tried = []

        async def interfere() -> None:
            versions.append(await subject.dump(self.schema))
            for statement in self.case.outsider:
                with suppress(DBAPIError):
                    async with AsyncSession(subject.plain) as session, session.begin():
                        await statement(session)
                    tried.append(str(statement))
                    if versions[1] != await subject.dump(self.schema):
                        break
            versions.append(await subject.dump(self.schema))

        async def interfere_and_stop() -> None:
            await asyncio.create_task(interfere(), context=Context())
            raise _Stop

        run = await self._on_subject(interfere_and_stop)
        if not isinstance(run.ended_by, _Stop | Mixed):
            raise run.ended_by
        if versions[1] == versions[2]:
            await self._require_restored(run, versions[0])
            return
        self._require_outcome(run, Outcome.ROLLED_BACK, Outcome.MIXED)
        self.verdict.outsider_outcome = run.outcome
        when = f"{run.outcome.value} after the outsider's {'; '.join(tried)}"
        versions.append(await subject.dump(self.schema))
        _require_none(when, dumps.after_outsider(self.schema.tables, *versions, is_mixed=run.outcome is Outcome.MIXED))
        _require_none(when, [f"a foreign key is violated: {query}" for query in self.schema.orphans if await subject.execute(query)])

    async def _on_subject(self, before_decision: Callable[[], Awaitable[None]] | None = None) -> _Run:
        run = _Run()
        if self.is_plain:
            await self._in_plain_transaction(AsyncSession(self.twins.subject.plain), self.steps, run, before_decision)
            return run
        transaction = self.twins.coordinator.begin(timeout=TRANSACTION_S_MAX)
        try:
            async with transaction:
                await self._run_sessions(self.twins.database.session, self.steps, run)
                if before_decision:
                    await before_decision()
        except (_Stop, BadRequest, Mixed, SQLAlchemyError) as error:
            run.ended_by = error
        run.outcome = transaction.outcome
        self.verdict.refusals |= run.refusals
        return run

    async def _on_twin(self, subject: _Run) -> _Run:
        """Runs the steps that the subject ran, and commits if the subject did."""

        async def decide() -> None:
            if subject.ended_by:
                raise _Stop

        run = _Run()
        steps = {index: self.steps[index] for index in subject.results}
        await self._in_plain_transaction(AsyncSession(self.twins.twin.plain), steps, run, decide)
        return run

    async def _in_plain_transaction(
        self, session: AsyncSession, steps: dict[int, Step], run: _Run, before_decision: Callable[[], Awaitable[None]] | None
    ) -> None:
        try:
            async with session, session.begin():
                await self._run_sessions(lambda: nullcontext(session), steps, run)
                if before_decision:
                    await before_decision()
        except (_Stop, SQLAlchemyError) as error:
            run.ended_by = error
        run.outcome = Outcome.ROLLED_BACK if run.ended_by else Outcome.COMMITTED

    @staticmethod
    async def _run_sessions(
        open_session: Callable[[], AbstractAsyncContextManager[AsyncSession]], steps: dict[int, Step], run: _Run
    ) -> None:
        for block in _sessions(steps):
            async with open_session() as session:
                for index, step in block.items():
                    await _run_step(session, index, step, run)

    def _compare_results(self, twin: _Run, subject: _Run) -> None:
        if subject.refusals or any(isinstance(result, Exception) for result in subject.results.values()):
            self.twins.sequences_differ = True
        for index, actual in subject.results.items():
            expected = twin.results.get(index)
            if isinstance(expected, dict) and isinstance(actual, dict) and expected.get("rowcount") == -1:
                expected = expected | {"rowcount": actual["rowcount"]}  # The driver does not know the count, and AT mode may.
            comparable = [type(result) if isinstance(result, Exception) else result for result in (expected, actual)]
            if len({dumps.masked(result, hide_keys=self.twins.sequences_differ) for result in comparable}) > 1:
                raise _Difference(f"step {index} has another result:\n  plain   {expected!r}\n  AT mode {actual!r}")
            if isinstance(expected, Exception):
                self.verdict.errors[index] = str(expected).splitlines()[0]

    def _require_outcome(self, run: _Run, *allowed: Outcome) -> None:
        if run.outcome not in allowed:
            notes = getattr(run.ended_by, "__notes__", [])
            raise _Difference(f"the outcome is {run.outcome}, expected {allowed[0]}:\n  {run.ended_by!r} {notes}")

    async def _require_restored(self, run: _Run, before: dumps.Dump) -> None:
        differences = dumps.after_rollback(self.schema.tables, before, await self.twins.subject.dump(self.schema))
        _require_none(f"after the rollback, with the outcome {run.outcome}", differences)
        self._require_outcome(run, Outcome.ROLLED_BACK)


async def check(twins: Twins, case: Case, *, is_plain: bool = False) -> Verdict:
    """Runs the case in both databases. With `is_plain` the subject runs plain transactions too, which tests the test itself."""
    checking = _Check(twins, case, is_plain)
    verdict = checking.verdict
    try:
        await checking.commit()
        await checking.roll_back()
        if case.outsider and not is_plain:
            await checking.roll_back_after_outsider()
    except _Difference as difference:
        verdict.failure = str(difference)
    except Exception as error:
        verdict.failure = f"unexpected {type(error).__name__}:\n{''.join(traceback.format_exception(error, limit=-8))}"
    if verdict.failure or verdict.outsider_outcome is Outcome.MIXED:
        twins.sequences_differ = True
        await twins.start_coordinator()
    return verdict


def failures(verdicts: list[Verdict]) -> str:
    """Describes each failed case completely, or returns an empty string."""
    return "\n\n".join(
        f"=== {verdict.case.name}\n{verdict.case}\n--- refused steps: {sorted(verdict.refusals)}\n--- {verdict.failure}"
        for verdict in verdicts
        if verdict.failure
    )


def accepted_share(verdicts: list[Verdict]) -> float:
    return 1 - sum(len(verdict.refusals) for verdict in verdicts) / sum(len(verdict.case.steps) for verdict in verdicts)


def generalized(message: str) -> str:
    """Returns the first line of a message without its names and numbers."""
    return re.sub(r"\"[^\"]*\"|`[^`]*`|\b\w*\d\w*", "_", message.partition("\n")[0])[:160]
