"""The caller's side of the commit protocol: collects the votes, requests the decision and runs phase two. See `Status` in life_cycle.py.

Invariant: only this process can request a commit. Until it has done so, it can safely roll back without waiting for the coordinator. A
branch that cannot be finished here is finished later by any process that has declared the branch's database or action.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import dropwhile

from quorate.errors import BadRequest, QuorateError, Uncertain
from quorate.interruptions import is_interruption
from quorate.logs import application_logger
from quorate.tasks import gather_all, run_to_completion, timeout_after
from quorate.transactions.client.context import TransactionContext, local_mode_error
from quorate.transactions.client.events import TransactionEvent
from quorate.transactions.client.late_steps import saga_steps
from quorate.transactions.client.life_cycle import Status
from quorate.transactions.client.open_branch import OpenBranch, OpenBranchStatus
from quorate.transactions.commands import LockConflict
from quorate.transactions.errors import DuplicateTransaction, InDoubt, Mixed, Outcome, RolledBack, RollingBack, error_text
from quorate.transactions.log import CoordinatorLog, Opening, check_same_service
from quorate.transactions.records import Branch, BranchState, Mode, began_ms
from quorate.transactions.resources import TOPICS, BranchId, DecidingResource, ResourceManager
from quorate.transactions.topics.client.branch import MessagesWork, TopicsResource
from quorate.transactions.verdicts import POLL_BACKOFF_S, Verdict, verdict_of, wait_for_verdict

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


class CommitProtocol:
    """The protocol's state for one transaction. Each method receives the transaction, because storing it would create a reference cycle."""

    def __init__(self, label: str, idempotency_key: str) -> None:
        self._label = label
        self._idempotency_key = idempotency_key
        self._opening_data: Opening | None = None
        """What the first log entry carries. It is fetched before any node hears of the transaction."""
        self.interruption: Exception | None = None
        """A time limit that expired in a function while the block was ending. It is raised once the transaction has ended."""
        self.is_in_log = False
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

    async def take_idempotency_key(self, tx: TransactionContext, suffix: str) -> None:
        """Begins the transaction in the log. If another transaction has the key, waits for that one to commit or to release the key."""
        pause_s = POLL_BACKOFF_S.first
        try:
            while True:
                try:
                    await tx.log.begin(tx.gid, [], phases=tx.phases, lasts=tx.left, opening=await self._fetch_opening(tx))
                    self.is_in_log = True
                    return
                except DuplicateTransaction as duplicate:
                    if duplicate.outcome in (Outcome.COMMITTED, Outcome.MIXED) or tx.left < pause_s + POLL_BACKOFF_S.after(pause_s):
                        check_same_service(duplicate, suffix)
                        raise
                await asyncio.sleep(pause_s)
                pause_s = POLL_BACKOFF_S.after(pause_s)
        except BaseException as error:
            self.is_in_log = not (isinstance(error, QuorateError) and error.definite)  # If so, the rollback releases the key.
            tx._span.end(error)
            await run_to_completion(self.roll_back(tx, error_text(error)))
            raise

    async def announce(self, tx: TransactionContext) -> None:
        """Writes the transaction to the log, so that other services can join it."""
        self._is_announced, self._before_last_call = True, tuple(tx.branches)
        async with tx._registering:  # The first log entry may be in flight.
            if not self.is_in_log:
                await self.write_branches(tx, [])

    async def write_branches(self, tx: TransactionContext, branches: list[Branch]) -> None:
        """Registers branches in the coordinator's log, and begins the transaction there if necessary."""
        opening = None if self.is_in_log or tx.local is not None else await self._fetch_opening(tx)
        local = tx.local
        if local is not None and not (branches and all(branch.resource_name in (local.name, TOPICS) for branch in branches)):
            raise local_mode_error(local.name)
        if self.is_in_log:
            await tx.log.register(tx.gid, branches, timeout=tx.left)
        elif branches and tx.phases == 2 and all(self._asks_for_decision(tx, branch) for branch in branches):
            return  # A single log entry will both begin and commit the transaction.
        else:
            self.is_in_log = True
            try:
                await tx.log.begin(tx.gid, branches, phases=tx.phases, lasts=tx.left, opening=opening)
            except QuorateError as error:
                self.is_in_log = not error.definite  # The application can catch this error and continue.
                raise

    async def write_lock(self, tx: TransactionContext, branch: Branch, keys: Sequence[bytes]) -> int | LockConflict:
        """Registers an AT branch and requests its global row locks."""
        opening, lasts = (None, None) if self.is_in_log else (await self._fetch_opening(tx), tx.left)
        if tx.local is not None:
            raise local_mode_error(tx.local.name)
        self.is_in_log = True
        return await tx.log.lock(tx.gid, branch, keys, lasts=lasts, phases=tx.phases, timeout=tx.left, opening=opening)

    def _asks_for_decision(self, tx: TransactionContext, branch: Branch) -> bool:
        return branch.mode == Mode.XA and tx.participants.resources[branch.resource_name].asks_for_decisions

    async def _fetch_opening(self, tx: TransactionContext) -> Opening | None:
        self._opening_data = self._opening_data or await tx.log.opening(self._label, self._idempotency_key)
        return self._opening_data

    async def commit(self, tx: TransactionContext) -> None:
        if tx.failure is not None:
            await self.roll_back(tx, f"{type(tx.failure).__name__}: {error_text(tx.failure)}")
            raise rollback_error(tx, f"one of its operations failed: {error_text(tx.failure)}") from tx.failure
        try:
            async with timeout_after(tx.left):
                await tx._end_work()
                deciding = self._deciding_branch(tx)
                await tx.prepare()
            if tx.failure is not None:  # The thread that holds the block was interrupted in the meantime.
                raise RolledBack(f"it was interrupted: {error_text(tx.failure)}")
        except Exception as error:
            self._keep_if_interruption(error)
            is_late = isinstance(error, TimeoutError) or tx.left < CLOCK_RESOLUTION_S
            reason = "timed out while preparing" if is_late else error_text(error)
            await self.roll_back(tx, reason)
            raise rollback_error(tx, reason) from error
        if not self.is_in_log and not tx.branches:
            tx.outcome = Outcome.COMMITTED  # The transaction is empty.
            tx._life.become(Status.COMMITTED)
            tx.log.remember(tx.gid, tx.outcome)
            return
        tx._life.become(Status.DECIDING)
        if tx._observer is not None:
            tx._observer.notify(TransactionEvent("ready"))
        if deciding is not None:
            await self._decide_by(tx, deciding)
            return
        try:
            if self.is_in_log:
                ready = [*tx.branches, *tx.votes]
                decision, reason = await tx.log.decide(tx.gid, commit=True, ready=ready, refused=tx.refused, timeout=DECIDE_TIMEOUT_S)
            else:
                self.is_in_log = True
                decision, reason = await tx.log.commit(tx.gid, tx.branches.values(), timeout=DECIDE_TIMEOUT_S, opening=self._opening_data)
        except QuorateError as error:
            tx._life.become(Status.IN_DOUBT)
            tx._watch_steps(tx.branches.values())
            tx.log.remember(tx.gid, partial(_settle_in_log, tx.log, tx.gid, self._opening_data))
            raise InDoubt(
                f"transaction {tx.gid} is in doubt because the coordinator did not report its decision: {error}", gid=tx.gid
            ) from error
        await self._finish(tx, commit=decision is Outcome.COMMITTED, is_own_decision=decision is Outcome.COMMITTED)
        if decision is not Outcome.COMMITTED:
            raise rollback_error(tx, reason or "the coordinator or an operator had already ended it")
        if tx.outcome is Outcome.MIXED:
            raise Mixed(
                f"transaction {tx.gid} has a mixed outcome, because a participant did not follow the decision to "
                f"commit{_differences_text(tx)}",
                gid=tx.gid,
            )

    def _deciding_branch(self, tx: TransactionContext) -> OpenBranch | None:
        """Returns the branch whose local commit decides the transaction, or None.

        If the transaction has messages, this method also tags them with the database that decides their outcome.
        """
        messages = tx.open_branches.get(TOPICS)
        deciding = tx.open_branches.get(tx.local.name) if tx.local is not None else None
        if messages is not None:
            assert isinstance(messages.work, MessagesWork), messages
            if deciding is not None:
                assert isinstance(deciding.resource, DecidingResource), deciding
                messages.work.decider = deciding.resource.deciders[0]
            elif len(tx.open_branches) == 1 and tx.can_be_decided_here and not tx.branches:
                messages.work.decider, deciding = None, messages
        if deciding is not None:
            deciding.status = OpenBranchStatus.DECIDING
        return deciding

    async def _decide_by(self, tx: TransactionContext, open_branch: OpenBranch) -> None:
        """Decides the transaction by committing one branch. The coordinator's log has no entry for such a transaction."""
        try:
            with tx._span.child("commit", open_branch.resource.name, open_branch.id):
                await open_branch.work.commit()
        except Uncertain as error:
            tx._life.become(Status.IN_DOUBT)
            tx.log.remember(tx.gid, partial(_settle_in, tx.log, open_branch.resource, BranchId(tx.log.id, tx.gid, open_branch.id)))
            raise InDoubt(
                f"transaction {tx.gid} is in doubt because the outcome of its commit is not known yet: {error}", gid=tx.gid
            ) from error
        except QuorateError as error:
            await self.roll_back(tx, error_text(error))
            raise rollback_error(tx, error_text(error)) from error
        del tx.branches[open_branch.id]  # This branch needs no phase two.
        await self._finish(tx, commit=True)

    async def roll_back(self, tx: TransactionContext, reason: str) -> None:
        tx.outcome = Outcome.ROLLING_BACK
        await tx.abandon()
        recorded = ""
        if self.is_in_log:
            if incomplete := [tx._branch_in(each.resource) for each in tx.open_branches.values() if each.work.leftover]:
                with suppress(QuorateError):  # Without these branches, the log would record an ordinary rollback.
                    await tx._register(incomplete)
            try:
                _, recorded = await tx.log.decide(tx.gid, commit=False, refused=tx.refused, reason=reason, timeout=DECIDE_TIMEOUT_S)
            except QuorateError as error:
                # No other process can request a commit, so the coordinator will also roll back, at the latest at the deadline.
                application_logger().warning("could not report a rollback to the coordinator", gid=tx.gid, reason=str(error))
        await self._finish(tx, commit=False, is_own_decision=bool(recorded) and reason.startswith(recorded))

    async def _finish(self, tx: TransactionContext, *, commit: bool, is_own_decision: bool = True) -> None:
        """Runs phase two. Actions and AT sessions are undone in reverse order, and all other branches finish concurrently.

        Unless the decision is this process's own, it might have been made while a step was still running.
        """
        tx._life.become(Status.COMMITTING if commit else Status.ROLLING_BACK)
        tx.outcome = Outcome.COMMITTED if commit else Outcome.ROLLING_BACK
        if tx._observer is not None:
            tx._observer.notify(TransactionEvent("commit" if commit else "rollback"))
        ordered, others = [], []
        for branch in reversed(tx.branches.values()):
            if commit and branch.mode == Mode.AT:
                tx.log.spawn(self._finish_branch(tx, branch, commit=True))  # The caller need not wait for the undo log to be deleted.
            elif commit or not branch.is_undone_in_turn:
                others.append(self._finish_branch(tx, branch, commit=commit))
            else:
                ordered.append(branch)
        compensate = self._compensate if is_own_decision else self._compensate_late
        await gather_all([*others, compensate(tx, ordered)] if ordered else others)
        if not is_own_decision:
            tx._watch_steps(each for each in (tx.branches | self._results).values() if each.state == BranchState.OPEN)
        if commit and tx.votes:
            await self._commit_joined(tx)
        leftovers = tx.leftovers()
        # The branches' tasks refer to this transaction, so the sessions would otherwise be kept alive by a reference cycle.
        tx.open_branches.clear()
        if self._results or not commit:
            tx.outcome, tx.differences = await self._verdict(tx, Outcome.COMMITTED if commit else Outcome.ROLLED_BACK)
        if leftovers:
            tx.outcome, tx.differences = Outcome.MIXED, tuple(dict.fromkeys((*leftovers, *tx.differences)))
        tx._life.become(Status.COMMITTED if commit else Status.ROLLED_BACK)
        if self.is_in_log:
            tx.log.own_outcomes.pop(tx.gid, None)
        else:
            tx.log.remember(tx.gid, tx.outcome)
        if tx.outcome is Outcome.MIXED:
            # The application may be handling its own exception and never check the outcome.
            application_logger().error("transaction ended with a mixed outcome", gid=tx.gid, difference="; ".join(tx.differences))

    async def _commit_joined(self, tx: TransactionContext) -> None:
        """Applies the messages and keys of joined services in call order, so that the caller's next operation cannot overtake them."""
        with suppress(QuorateError):  # The services and the nodes also finish these branches, and report their outcomes.
            for id in tx.votes:
                resource = tx.participants.resources.get(id.rpartition(".")[0])
                if resource is not None and resource.asks_for_decisions:
                    await resource.finish(BranchId(tx.log.id, tx.gid, id), commit=True, details={})

    async def _verdict(self, tx: TransactionContext, decision: Outcome) -> Verdict:
        """Derives the transaction's outcome from this process's branches. After a rollback, the branches of the services that joined are
        also considered.
        """
        own = verdict_of(decision, (tx.branches | self._results).values())
        if decision is Outcome.COMMITTED or not self._is_announced or own.outcome is Outcome.MIXED:
            return own
        finished = {id: branch for id, branch in self._results.items() if branch.state != BranchState.OPEN}
        try:
            return await wait_for_verdict(tx.log, tx.gid, decision, finished=finished, wait_s=REMOTE_UNDO_WAIT_S)
        except QuorateError as error:
            return Verdict(Outcome.ROLLING_BACK, (*own.differences, f"the state of the services that joined is unknown ({error})"))

    async def _compensate_late(self, tx: TransactionContext, branches: list[Branch]) -> None:
        """Calls `_compensate`, but first logs the steps that nobody else would compensate again if this process crashed."""
        late, steps = tx.participants.late_steps, saga_steps(reversed(branches))
        repeat = await late.begin_repeat(tx.log, tx.gid, steps) if steps else None
        await self._compensate(tx, branches)
        if repeat is not None:
            await late.end_attempt(tx.log, tx.gid, repeat)

    async def _compensate(self, tx: TransactionContext, steps: list[Branch]) -> None:
        """Undoes the branches in turn, but leaves those that precede another service's branch to the coordinator."""
        waiting: set[str] = set()
        if self._is_announced:
            # The later steps must not wait for the log, because another process might have compensated one while it was still running.
            waiting = set(self._before_last_call)
            with suppress(QuorateError):
                record = await tx.log.show(tx.gid)
                logged = [each.id for each in record.open_branches if each.is_undone_in_turn] if record else []
                waiting = set(dropwhile(lambda id: id in tx.branches, reversed(logged)))
        for step in steps:
            if step.id in waiting or not await self._finish_branch(tx, step, commit=False):
                return  # A later retry resumes from this step.

    async def _finish_branch(self, tx: TransactionContext, branch: Branch, *, commit: bool) -> bool:
        """Commits or rolls back one branch, and returns True on success. After a failure, the coordinator schedules a retry."""
        try:
            with tx._span.child("commit" if commit else "rollback", branch.participant_name, branch.id) as span:
                state, note = await tx.participants.finish(tx.log.id, tx.gid, branch, commit=commit)
                span.end("heuristic" if state is BranchState.HEURISTIC else None)
        except Exception as error:
            self._keep_if_interruption(error)
            application_logger().warning(
                "could not finish a branch; it will be retried", gid=tx.gid, branch=branch.id, commit=commit, reason=error_text(error)
            )
            self._results[branch.id] = branch._replace(note=error_text(error))
            if tx._observer is not None:
                tx._observer.notify(TransactionEvent("commit" if commit else "rollback", branch.id, error_text(error)))
            if self.is_in_log:
                await tx.log.failed(tx.gid, branch.id, f"{type(error).__name__}: {error_text(error)}")
            return False
        if not commit and (own := tx.open_branches.get(branch.id)) is not None and own.work.leftover:
            state, note = BranchState.HEURISTIC, own.work.leftover
        if tx._observer is not None:
            has_followed = state is (BranchState.COMMITTED if commit else BranchState.ROLLED_BACK)
            difference = "" if has_followed else note or "the branch did not follow the decision"
            tx._observer.notify(TransactionEvent("commit" if commit else "rollback", branch.id, difference))
        if not commit or state is not BranchState.COMMITTED:
            self._results[branch.id] = branch._replace(state=state, note=note)
        if not commit and (branch.mode == Mode.AT or (state is BranchState.HEURISTIC and self.is_in_log)):
            await tx.log.undone(tx.gid, branch.id, state, note)
        elif self.is_in_log:
            tx.log.finished(tx.gid, branch.id, state, note)
        return True

    def _keep_if_interruption(self, error: Exception) -> None:
        if is_interruption(error):
            self.interruption = error


def rollback_error(tx: TransactionContext, reason: str) -> QuorateError:
    """Returns the error to raise after a rollback."""
    if tx.outcome is Outcome.MIXED:
        return Mixed(f"transaction {tx.gid}: {reason}; the rollback is incomplete{_differences_text(tx)}", gid=tx.gid)
    if tx.outcome is Outcome.ROLLING_BACK:
        return RollingBack(f"transaction {tx.gid} is rolling back: {reason}{_differences_text(tx)}", gid=tx.gid)
    return RolledBack(f"transaction {tx.gid} was rolled back: {reason}{_differences_text(tx)}")


def _differences_text(tx: TransactionContext) -> str:
    """Returns a message suffix that lists the branches that have not followed the decision, or an empty string if there are none."""
    return f"; {'; '.join(tx.differences)}; see `quorate transactions show {tx.gid}`" if tx.differences else ""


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
