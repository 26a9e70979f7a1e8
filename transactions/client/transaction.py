"""Runs a transaction in the process that began it. This module executes the `async with` block, collects the branches' votes, requests the
decision and runs phase two. See `Status` in context.py.

Invariant: only this process can request a commit. Until it has done so, it can safely roll back without waiting for the coordinator. A
branch that cannot be finished here is finished later by any process that has declared the branch's database or action.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import dropwhile
from types import TracebackType
from typing import TypeVar, cast

from quorate import tracing
from quorate.errors import BadRequest, QuorateError, Uncertain
from quorate.interruptions import is_interruption
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.tasks import gather_all, run_to_completion
from quorate.transactions.client.context import (
    OpenBranch,
    OpenBranchStatus,
    Status,
    TransactionContext,
    current,
    error_text,
    local_mode_error,
)
from quorate.transactions.client.events import Observer, TransactionEvent
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.responses import OpenBlock, PendingResponse, is_ending, warn_if_response_was_sent
from quorate.transactions.commands import LockConflict
from quorate.transactions.errors import DuplicateTransaction, InDoubt, Mixed, Outcome, RolledBack, RollingBack
from quorate.transactions.log import CoordinatorLog, Opening, check_same_service
from quorate.transactions.records import Branch, BranchState, Mode, began_ms
from quorate.transactions.resources import TOPICS, BranchId, DecidingResource, ResourceManager
from quorate.transactions.topics.client.branch import MessagesWork, TopicsResource
from quorate.transactions.topics.client.topics import ORDINALS
from quorate.transactions.verdicts import POLL_BACKOFF_S, Verdict, verdict_of, wait_for_verdict

E = TypeVar("E", bound=BaseException)

DECIDE_TIMEOUT_S = 10.0
"""How long to keep retrying a request for the decision.

Retries continue even past the transaction's deadline, because the caller needs to know the outcome.
"""
CLOCK_RESOLUTION_S = 0.002
"""How much earlier than the transaction's deadline a request can time out, because request deadlines are whole milliseconds."""
REMOTE_UNDO_WAIT_S = 5.0
"""How long a rollback waits for joined services to undo their changes. After this time, the outcome is reported as `ROLLING_BACK`."""
SETTLE_AGE_MS_MAX = 30 * 24 * 3_600_000
"""The age up to which a missing record proves that a local transaction has not committed. It is half of a database's retention time."""


class Transaction(TransactionContext):
    """A global transaction that this process began. Create it with `Coordinator.begin`.

    The transaction commits at the end of the `async with` block. An exception in the block rolls the transaction back and then propagates.

    Attributes:
        gid: The id of the transaction, which is assigned when the `async with` block is entered.
        outcome: The `Outcome`, which is `UNDECIDED` until the block has ended.
        differences: After the block has ended, one line for each branch that did not follow the decision or has not been undone yet.

    Raises:
        DuplicateTransaction: On entry, if another transaction has the idempotency key.
        BadRequest: On entry, if the service has no name, and a transaction that might be another service's has the idempotency key.
        RolledBack: If the transaction timed out, an operation in it failed, or a participant voted no.
        RollingBack: If the transaction will not commit, but some of its changes have not been undone yet.
        InDoubt: If it is unknown whether the transaction committed.
        Mixed: If a participant did not follow the decision.

    Example:
        ```python
        async with coordinator.begin(timeout=10) as tx:
            async with shop.session() as session:
                session.add(order)
            await tx.send("orders", {"id": 7})
        ```
    """

    def __init__(
        self,
        log: CoordinatorLog,
        participants: Participants,
        *,
        timeout: float,
        phases: int,
        label: str = "",
        idempotency_key: str = "",
        observer: Observer | None = None,
    ) -> None:
        super().__init__(log, participants, "")
        self._observer = observer
        self._label = label
        self._idempotency_key = idempotency_key
        self._opening_data: Opening | None = None
        """What the first log entry carries. It is fetched before any node hears of the transaction."""
        self.phases = phases
        self._timeout = timeout
        self._timer: asyncio.Timeout
        self._outer: TransactionContext | None = None
        """The transaction of the enclosing `async with` block, if there is one."""
        self._block: OpenBlock
        self._holder: asyncio.Task[object] | None = None
        """The task that entered the transaction block, or None once the block has ended."""
        self._inner_response: PendingResponse | None = None
        self._interruption: Exception | None = None
        """A time limit that expired in a function while the block was ending. It is raised once the transaction has ended."""
        self._is_in_log = False
        """True once the transaction's first entry has been sent to the log, even if no response has arrived.

        The entry is sent on demand, so this flag is independent of `Status`.
        """
        self._is_announced = False
        """True if the transaction has been propagated to other services, so that they might have joined it."""
        self._before_last_call: tuple[str, ...] = ()
        """The ids of the branches that this process had registered when it last called another service."""
        self._results: dict[str, Branch] = {}
        """The branches that this process has tried to finish, with their resulting state and note.

        Branches that followed a decision to commit are omitted, because they cannot affect the outcome.
        """

    def __repr__(self) -> str:
        return f"<Transaction {self.gid} {self.outcome.value}>"

    async def __aenter__(self) -> "Transaction":
        if self._status is not Status.NEW:
            raise BadRequest(f"transaction {self.gid} can be entered only once; call `begin()` again for a new transaction")
        outer = self._outer = current.get()
        # A task may outlive the block in which it was created. The transactions that it begins after that are independent.
        is_nested = outer is not None and outer.log is self.log and not outer.is_closed
        suffix = self._idempotency_key and self.participants.gid_suffix()
        self.gid = outer.gid if outer is not None and is_nested else self.log.new_gid(suffix)
        if is_nested and self._idempotency_key:
            raise BadRequest(f"a nested block joins transaction {self.gid}, so only the outermost `begin` can have an idempotency key")
        self._become(Status.NESTED if is_nested else Status.ACTIVE)
        self.until = asyncio.get_running_loop().time() + self._timeout
        if not is_nested:
            self._span = tracing.span("transaction", {"quorate.transaction.id": self.gid, "quorate.transaction.label": self._label})
        if self._idempotency_key:
            await self._take_idempotency_key(suffix)
        self._timer = asyncio.timeout_at(self.until)
        await self._timer.__aenter__()
        self._holder = asyncio.current_task()
        self._block = OpenBlock(self._end_before_response)
        if is_nested:
            return cast(Transaction, outer)  # A JoinedTransaction also has `gid`, `send`, `outcome` and `differences`.
        self.ordinal = next(ORDINALS)
        current.set(self)
        self._span.activate()
        if self._block.request is not None:
            self._block.request.running_count += 1
        self.log.group_commit.open_count += 1
        self.log.remember(self.gid, Outcome.UNDECIDED)
        return self

    async def _take_idempotency_key(self, suffix: str) -> None:
        """Begins the transaction in the log. If another transaction has the key, waits for that one to commit or to release the key."""
        pause_s = POLL_BACKOFF_S.first
        try:
            while True:
                try:
                    await self.log.begin(self.gid, [], phases=self.phases, lasts=self.left, opening=await self._fetch_opening())
                    self._is_in_log = True
                    return
                except DuplicateTransaction as duplicate:
                    if duplicate.outcome in (Outcome.COMMITTED, Outcome.MIXED) or self.left < pause_s + POLL_BACKOFF_S.after(pause_s):
                        check_same_service(duplicate, suffix)
                        raise
                await asyncio.sleep(pause_s)
                pause_s = POLL_BACKOFF_S.after(pause_s)
        except BaseException as error:
            self._is_in_log = not (isinstance(error, QuorateError) and error.definite)  # If so, the rollback releases the key.
            self._span.end(error)
            await run_to_completion(self._roll_back(error_text(error)))
            raise

    async def _fetch_opening(self) -> Opening | None:
        self._opening_data = self._opening_data or await self.log.opening(self._label, self._idempotency_key)
        return self._opening_data

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if kind is GeneratorExit and running_loop() is None:
            return  # The event loop was closed without cancelling this task, so nothing can be awaited.
        try:
            if self._block.take() is None:  # The block was already ended when the response started.
                if error is not None and self._status is not Status.NESTED and self._note not in getattr(error, "__notes__", ()):
                    error.add_note(self._note)
                return
            if error is None and self._status is not Status.NESTED and not self._block.responses:
                warn_if_response_was_sent()
            await self._leave(kind, error, trace)
        finally:
            if self._block.request is not None and self._status is not Status.NESTED and self.outcome is not Outcome.COMMITTED:
                self._block.request.has_failure = True
            self._span.deactivate()
            if current.get() is self:  # A generator may be closed in another context.
                current.set(self._outer)

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits.

        Args:
            topic: The name of the topic.
            body: The message body, made of strings, numbers, bytes, lists and dictionaries. It can take up to 256 KiB when encoded.
            key: The ordering key. Messages with the same key are consumed one at a time, in order.
            id: The deduplication id. By default it is derived from the id of the transaction.

        Raises:
            BadRequest: If the body is too large or cannot be encoded. The transaction then rolls back.
            Closed: If the transaction's block has ended.
        """
        if self._outer is not None and self._status is Status.NESTED:
            await self._outer.send(topic, body, key=key, id=id)
        else:
            await super().send(topic, body, key=key, id=id)

    def inner_response(self) -> PendingResponse | None:
        """Returns the `PendingResponse` with which other tasks register their sessions, so that those sessions end when this transaction
        block ends.

        If an `@app.middleware("http")` function begins the transaction, it exits the transaction block while the endpoint's task is still
        sending the response.

        :meta private:
        """
        if self._holder is asyncio.current_task() or self.is_closed:
            return None
        self._inner_response = self._inner_response or PendingResponse()
        return self._inner_response

    async def _end_before_response(self, error: BaseException | None) -> None:
        """Exits the transaction block before the HTTP response starts, on behalf of the task that entered the block."""
        if self._status is not Status.NESTED:
            current.set(self)  # Deferred three-phase actions look up the current transaction. The caller's context is a copy.
        await self._leave(None if error is None else type(error), error, None)

    async def _leave(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            await self._end_block(kind, error, trace)
        except BaseException as raised:
            self._end_span(raised)
            raise
        else:
            self._end_span(error)
        finally:
            while self.after_commit and self.outcome is Outcome.COMMITTED:
                await self.after_commit.pop()()

    def _end_span(self, error: BaseException | None) -> None:
        self._span.set("quorate.transaction.outcome", self.outcome.value)
        self._span.end(error)

    async def _end_block(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        is_nested = self._status is Status.NESTED
        try:
            await self._timer.__aexit__(kind, error, trace)  # This never blocks.
        except TimeoutError:
            timeout_text = f"timed out after {self._timeout:g} s"
            if is_nested:
                raise self._fail_outer(RolledBack(f"transaction {self.gid} {timeout_text} and will be rolled back")) from error
            await run_to_completion(self._roll_back(timeout_text))
            raise self._rolled_back(timeout_text) from error
        else:
            if is_nested:
                if error is not None:
                    self._fail_outer(error)
            elif kind is GeneratorExit:  # A generator is being closed or a task was destroyed, and neither can await.
                self.log.spawn(self._roll_back("its generator was closed"))
            else:
                await self._end(error)
        finally:
            self._holder = None  # The task's context refers to this transaction, which would create a reference cycle.
            if not is_nested:
                self.log.group_commit.open_count -= 1
                if self._block.request is not None:
                    self._block.request.running_count -= 1

    async def _end(self, error: BaseException | None) -> None:
        self.ended_by = asyncio.current_task()
        try:
            await run_to_completion(self._commit() if error is None else self._roll_back(f"{type(error).__name__}: {error_text(error)}"))
        except asyncio.CancelledError as cancellation:
            cancellation.add_note(self._note)
            raise
        except QuorateError:
            if self._interruption is None:
                raise
        finally:
            if error is not None:
                error.add_note(self._note)
        if self._interruption is not None:
            self._interruption.add_note(self._note)
            raise self._interruption

    def _keep_if_interruption(self, error: Exception) -> None:
        if is_interruption(error):
            self._interruption = error

    @property
    def _note(self) -> str:
        return f"transaction {self.gid}: {self.outcome.value}"

    @property
    def _differences_text(self) -> str:
        """A message suffix that lists the branches that have not followed the decision, or an empty string if there are none."""
        return f"; {'; '.join(self.differences)}; see `quorate transactions show {self.gid}`" if self.differences else ""

    def _fail_outer(self, error: E) -> E:
        assert self._outer is not None, self
        self._outer.fail(error)
        return error

    def _rolled_back(self, reason: str) -> QuorateError:
        """Returns the error to raise after a rollback."""
        if self.outcome is Outcome.MIXED:
            return Mixed(f"transaction {self.gid}: {reason}; the rollback is incomplete{self._differences_text}", gid=self.gid)
        if self.outcome is Outcome.ROLLING_BACK:
            return RollingBack(f"transaction {self.gid} is rolling back: {reason}{self._differences_text}", gid=self.gid)
        return RolledBack(f"transaction {self.gid} was rolled back: {reason}{self._differences_text}")

    async def announce(self) -> None:
        """Writes the transaction to the log, so that other services can join it.

        :meta private:
        """
        self._is_announced, self._before_last_call = True, tuple(self.branches)
        async with self._registering:  # The first log entry may be in flight.
            if not self._is_in_log:
                await self.write_branches([])

    @property
    def can_be_decided_here(self) -> bool:  # type: ignore[override]
        """True if a local commit can decide the transaction, without the coordinator's log.

        :meta private:
        """
        return not self._is_in_log and self.phases == 2

    def _deciding_branch(self) -> OpenBranch | None:
        """Returns the branch whose local commit decides the transaction, or None.

        If the transaction has messages, this method also tags them with the database that decides their outcome.
        """
        messages = self.open_branches.get(TOPICS)
        deciding = self.open_branches.get(self.local.name) if self.local is not None else None
        if messages is not None:
            assert isinstance(messages.work, MessagesWork), messages
            if deciding is not None:
                assert isinstance(deciding.resource, DecidingResource), deciding
                messages.work.decider = deciding.resource.deciders[0]
            elif len(self.open_branches) == 1 and self.can_be_decided_here and not self.branches:
                messages.work.decider, deciding = None, messages
        if deciding is not None:
            deciding.status = OpenBranchStatus.DECIDING
        return deciding

    async def write_branches(self, branches: list[Branch]) -> None:
        """Registers branches in the coordinator's log, and begins the transaction there if necessary.

        :meta private:
        """
        opening = None if self._is_in_log or self.local is not None else await self._fetch_opening()
        local = self.local
        if local is not None and not (branches and all(branch.resource_name in (local.name, TOPICS) for branch in branches)):
            raise local_mode_error(local.name)
        if self._is_in_log:
            await self.log.register(self.gid, branches, timeout=self.left)
        elif branches and self.phases == 2 and all(self._asks_for_decision(branch) for branch in branches):
            return  # A single log entry will both begin and commit the transaction.
        else:
            self._is_in_log = True
            await self.log.begin(self.gid, branches, phases=self.phases, lasts=self.left, opening=opening)

    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | LockConflict:
        """Registers an AT branch and requests its global row locks.

        :meta private:
        """
        opening, lasts = (None, None) if self._is_in_log else (await self._fetch_opening(), self.left)
        if self.local is not None:
            raise local_mode_error(self.local.name)
        self._is_in_log = True
        return await self.log.lock(self.gid, branch, keys, lasts=lasts, phases=self.phases, timeout=self.left, opening=opening)

    def _asks_for_decision(self, branch: Branch) -> bool:
        return branch.mode == Mode.XA and self.participants.resources[branch.resource_name].asks_for_decisions

    async def _end_inner_sessions(self, response: PendingResponse, reason: BaseException | None) -> None:
        is_ending.set(True)  # The caller runs in its own task, so this setting lasts until the transaction has ended.
        try:
            await response.end_blocks(reason)
        except Exception as error:
            self.fail(error)

    async def _commit(self) -> None:
        if self._inner_response is not None:
            await self._end_inner_sessions(self._inner_response, self.failure)
        if self.failure is not None:
            await self._roll_back(f"{type(self.failure).__name__}: {error_text(self.failure)}")
            raise self._rolled_back(f"one of its operations failed: {error_text(self.failure)}") from self.failure
        deciding = self._deciding_branch()
        try:
            async with asyncio.timeout(self.left):
                await self.prepare()
            if self.failure is not None:  # The thread that holds the block was interrupted in the meantime.
                raise RolledBack(f"it was interrupted: {error_text(self.failure)}")
        except Exception as error:
            self._keep_if_interruption(error)
            is_late = isinstance(error, TimeoutError) or self.left < CLOCK_RESOLUTION_S
            reason = "timed out while preparing" if is_late else error_text(error)
            await self._roll_back(reason)
            raise self._rolled_back(reason) from error
        if not self._is_in_log and not self.branches:
            self.outcome = Outcome.COMMITTED  # The transaction is empty.
            self._become(Status.ENDED)
            self.log.remember(self.gid, self.outcome)
            return
        self._become(Status.DECIDING)
        if self._observer is not None:
            self._observer.notify(TransactionEvent("ready"))
        if deciding is not None:
            await self._decide_by(deciding)
            return
        try:
            if self._is_in_log:
                ready = [*self.branches, *self.votes]
                decision, reason = await self.log.decide(self.gid, commit=True, ready=ready, refused=self.refused, timeout=DECIDE_TIMEOUT_S)
            else:
                self._is_in_log = True
                decision, reason = await self.log.commit(
                    self.gid, self.branches.values(), timeout=DECIDE_TIMEOUT_S, opening=self._opening_data
                )
        except QuorateError as error:
            self._become(Status.IN_DOUBT)
            self.log.remember(self.gid, partial(_settle_in_log, self.log, self.gid, self._opening_data))
            raise InDoubt(
                f"transaction {self.gid} is in doubt because the coordinator did not report its decision: {error}", gid=self.gid
            ) from error
        await self._finish(commit=decision is Outcome.COMMITTED)
        if decision is not Outcome.COMMITTED:
            raise self._rolled_back(reason or "the coordinator or an operator had already ended it")
        if self.outcome is Outcome.MIXED:
            raise Mixed(
                f"transaction {self.gid} has a mixed outcome, because a participant did not follow the decision to "
                f"commit{self._differences_text}",
                gid=self.gid,
            )

    async def _decide_by(self, open_branch: OpenBranch) -> None:
        """Decides the transaction by committing one branch. The coordinator's log has no entry for such a transaction."""
        try:
            with self._span.child("commit", open_branch.resource.name, open_branch.id):
                await open_branch.work.commit()
        except Uncertain as error:
            self._become(Status.IN_DOUBT)
            self.log.remember(
                self.gid, partial(_settle_in, self.log, open_branch.resource, BranchId(self.log.id, self.gid, open_branch.id))
            )
            raise InDoubt(
                f"transaction {self.gid} is in doubt because the outcome of its commit is not known yet: {error}", gid=self.gid
            ) from error
        except QuorateError as error:
            await self._roll_back(error_text(error))
            raise self._rolled_back(error_text(error)) from error
        del self.branches[open_branch.id]  # This branch needs no phase two.
        await self._finish(commit=True)

    async def _roll_back(self, reason: str) -> None:
        self.outcome = Outcome.ROLLING_BACK
        if self._inner_response is not None:
            await self._end_inner_sessions(self._inner_response, RolledBack(reason))
        await self.abandon()
        if self._is_in_log:
            if incomplete := [self._branch_in(each.resource) for each in self.open_branches.values() if each.work.leftover]:
                with suppress(QuorateError):  # Without these branches, the log would record an ordinary rollback.
                    await self._register(incomplete)
            try:
                await self.log.decide(self.gid, commit=False, refused=self.refused, reason=reason, timeout=DECIDE_TIMEOUT_S)
            except QuorateError as error:
                # No other process can request a commit, so the coordinator will also roll back, at the latest at the deadline.
                application_logger().warning("could not report a rollback to the coordinator", gid=self.gid, reason=str(error))
        await self._finish(commit=False)

    async def _finish(self, *, commit: bool) -> None:
        """Runs phase two. Branches that might depend on each other are compensated in reverse order. All other branches finish
        concurrently.
        """
        self._become(Status.COMMITTING if commit else Status.ROLLING_BACK)
        self.outcome = Outcome.COMMITTED if commit else Outcome.ROLLING_BACK
        if self._observer is not None:
            self._observer.notify(TransactionEvent("commit" if commit else "rollback"))
        ordered: dict[str, list[Branch]] = {}
        others = []
        for branch in reversed(self.branches.values()):
            if commit and branch.mode == Mode.AT:
                self.log.spawn(self._finish_branch(branch, commit=True))  # The caller need not wait for the undo log to be deleted.
            elif commit or branch.undo_group is None:
                others.append(self._finish_branch(branch, commit=commit))
            else:
                ordered.setdefault(branch.undo_group, []).append(branch)
        await gather_all([*others, *map(self._compensate, ordered.values())])
        if commit and self.votes:
            await self._commit_joined()
        leftovers = self.leftovers()
        # The branches' tasks refer to this transaction, so the sessions would otherwise be kept alive by a reference cycle.
        self.open_branches.clear()
        if self._results or not commit:
            self.outcome, self.differences = await self._verdict(Outcome.COMMITTED if commit else Outcome.ROLLED_BACK)
        if leftovers:
            self.outcome, self.differences = Outcome.MIXED, tuple(dict.fromkeys((*leftovers, *self.differences)))
        self._become(Status.ENDED)
        if self._is_in_log:
            self.log.own_outcomes.pop(self.gid, None)
        else:
            self.log.remember(self.gid, self.outcome)
        if self.outcome is Outcome.MIXED:
            # The application may be handling its own exception and never check the outcome.
            application_logger().error("transaction ended with a mixed outcome", gid=self.gid, difference="; ".join(self.differences))

    async def _commit_joined(self) -> None:
        """Applies the messages and keys of joined services in call order, so that the caller's next operation cannot overtake them."""
        with suppress(QuorateError):  # The services and the nodes also finish these branches, and report their outcomes.
            for id in self.votes:
                resource = self.participants.resources.get(id.rpartition(".")[0])
                if resource is not None and resource.asks_for_decisions:
                    await resource.finish(BranchId(self.log.id, self.gid, id), commit=True, details={})

    async def _verdict(self, decision: Outcome) -> Verdict:
        """Derives the transaction's outcome from this process's branches. After a rollback, the branches of the services that joined are
        also considered.
        """
        own = verdict_of(decision, (self.branches | self._results).values())
        if decision is Outcome.COMMITTED or not self._is_announced or own.outcome is Outcome.MIXED:
            return own
        finished = {id: branch for id, branch in self._results.items() if branch.state != BranchState.OPEN}
        try:
            return await wait_for_verdict(self.log, self.gid, decision, finished=finished, wait_s=REMOTE_UNDO_WAIT_S)
        except QuorateError as error:
            return Verdict(Outcome.ROLLING_BACK, (*own.differences, f"the state of the services that joined is unknown ({error})"))

    async def _compensate(self, steps: list[Branch]) -> None:
        """Compensates the steps in turn, but leaves those that precede another service's saga step to the coordinator."""
        waiting: set[str] = set()
        if self._is_announced and steps[0].mode == Mode.ACTION:
            # The later steps must not wait for the log, because another process might have compensated one while it was still running.
            waiting = set(self._before_last_call)
            with suppress(QuorateError):
                record = await self.log.show(self.gid)
                logged = [each.id for each in record.open_branches if each.undo_group == steps[0].undo_group] if record else []
                waiting = set(dropwhile(lambda id: id in self.branches, reversed(logged)))
        for step in steps:
            if step.id in waiting or not await self._finish_branch(step, commit=False):
                return  # A later retry resumes from this step.

    async def _finish_branch(self, branch: Branch, *, commit: bool) -> bool:
        """Commits or rolls back one branch, and returns True on success. After a failure, the coordinator schedules a retry."""
        try:
            with self._span.child("commit" if commit else "rollback", branch.participant_name, branch.id) as span:
                state, note = await self.participants.finish(self.log.id, self.gid, branch, commit=commit)
                span.end("heuristic" if state is BranchState.HEURISTIC else None)
        except Exception as error:
            self._keep_if_interruption(error)
            application_logger().warning(
                "could not finish a branch; it will be retried", gid=self.gid, branch=branch.id, commit=commit, reason=error_text(error)
            )
            self._results[branch.id] = branch._replace(note=error_text(error))
            if self._observer is not None:
                self._observer.notify(TransactionEvent("commit" if commit else "rollback", branch.id, error_text(error)))
            if self._is_in_log:
                await self.log.failed(self.gid, branch.id, f"{type(error).__name__}: {error_text(error)}")
            return False
        if not commit and (own := self.open_branches.get(branch.id)) is not None and own.work.leftover:
            state, note = BranchState.HEURISTIC, own.work.leftover
        if self._observer is not None:
            has_followed = state is (BranchState.COMMITTED if commit else BranchState.ROLLED_BACK)
            difference = "" if has_followed else note or "the branch did not follow the decision"
            self._observer.notify(TransactionEvent("commit" if commit else "rollback", branch.id, difference))
        if not commit or state is not BranchState.COMMITTED:
            self._results[branch.id] = branch._replace(state=state, note=note)
        if not commit and (branch.mode == Mode.AT or (state is BranchState.HEURISTIC and self._is_in_log)):
            await self.log.undone(self.gid, branch.id, state, note)
        elif self._is_in_log:
            self.log.finished(self.gid, branch.id, state, note)
        return True


async def _settle_in_log(log: CoordinatorLog, gid: str, opening: Opening | None) -> Outcome:
    """Returns the decision on a transaction whose commit request is in doubt. If that request has not arrived, it will be refused."""
    with suppress(BadRequest):  # The outcome might have been evicted.
        return (await log.decide(gid, commit=False, reason="its commit was in doubt", timeout=DECIDE_TIMEOUT_S, opening=opening))[0]
    return Outcome.UNKNOWN


async def _settle_in(log: CoordinatorLog, resource: ResourceManager, branch: BranchId) -> Outcome:
    """Works like `_settle_in_log` for a transaction that one of its branches decides."""
    assert isinstance(resource, DecidingResource | TopicsResource), resource
    if isinstance(resource, DecidingResource) and abs(log.now_ms() - began_ms(branch.gid)) > SETTLE_AGE_MS_MAX:
        has_committed = await resource.recorded_commit(branch)
    else:
        has_committed = await resource.settle(branch)
    return {True: Outcome.COMMITTED, False: Outcome.ROLLED_BACK, None: Outcome.UNKNOWN}[has_committed]
