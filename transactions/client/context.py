"""Tracks a global transaction in a process that began or joined it. This module manages the transaction's life cycle, and manages its
branches until they vote. scopes.py decides which work it accepts.

Invariants:

- Work that can outlive this process is registered in the log before it is done.
- A failed branch fails the whole transaction, even if the application has caught the exception.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

from quorate import tracing
from quorate._renamed import RenamedMembers, forwarded_attribute, forwarded_method
from quorate.errors import BadRequest, Refused
from quorate.interruptions import is_interruption
from quorate.tasks import cancel_all, gather_all
from quorate.transactions.client.events import Observer
from quorate.transactions.client.late_steps import saga_steps
from quorate.transactions.client.life_cycle import LifeCycle, Status
from quorate.transactions.client.open_branch import OpenBranch, OpenBranchStatus
from quorate.transactions.client.participants import BranchFinisher, Participants
from quorate.transactions.client.responses import PendingResponse
from quorate.transactions.client.row_locks import wait_for_holder
from quorate.transactions.client.scopes import Child, Effect, Scope, ScopeTree, Stage
from quorate.transactions.commands import LockConflict
from quorate.transactions.errors import Closed, Outcome
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.owners import qualified
from quorate.transactions.records import Branch, BranchState, Mode, pack
from quorate.transactions.resources import BRANCH_LENGTH_MAX, TOPICS, BranchId, ResourceManager, Work
from quorate.transactions.topics.client.branch import MessagesWork

SUFFIX_BYTES = 6
"""The number of random bytes in the branch ids of a joined request. A branch with a repeated id would be mistaken for a retry."""
STEM_LENGTH_MAX = BRANCH_LENGTH_MAX - len(".100.") - 2 * SUFFIX_BYTES
"""The number of characters of an action's name that fit into a branch id beside the call's number and the suffix."""


class TransactionContext(RenamedMembers, ABC):
    """The state of a global transaction in this process. `gid` is the transaction's permanent id."""

    phases = 2
    _observer: Observer | None = None
    _flush_error: Exception | None = None
    """The error from the end of a session's block. It is the database's vote, so the transaction's block reports it as RolledBack."""
    _is_durable = False
    """True for the run of a durable saga, which calls actions through `_call_durably`."""
    can_be_decided_here = False
    """True if a local commit can decide the transaction.

    This requires that the transaction is not in the coordinator's log and that no other process has joined it.

    :meta private:
    """
    is_preparing = False
    """True while the block has ended but the application's code can still run, for example in a session's `before_commit` listener.

    :meta private:
    """
    lock_s: float | None = None
    """How long to wait for a global row lock, in seconds. None means that the database's own setting applies."""

    gid: str = forwarded_attribute("_life.gid")
    outcome: Outcome = forwarded_attribute("_life.outcome")
    differences: tuple[str, ...] = forwarded_attribute("_life.differences")
    log: CoordinatorLog = forwarded_attribute("_life.log")
    until: float = forwarded_attribute("_life.until")
    left: float = forwarded_attribute("_life.left")
    is_closed: bool = forwarded_attribute("_life.is_closed")
    failure: BaseException | None = forwarded_attribute("_life.scopes.failure")
    working_tasks = forwarded_attribute("_life.scopes.working_tasks")
    ended_by = forwarded_attribute("_life.ended_by")
    ordinal = forwarded_attribute("_life.ordinal")
    after_commit = forwarded_attribute("_life.after_commit")
    _span: tracing.Span = forwarded_attribute("_life.span")
    _scopes: ScopeTree = forwarded_attribute("_life.scopes")
    fail = forwarded_method(LifeCycle.fail, "_life")
    check_open = forwarded_method(LifeCycle.check_open, "_life")
    mark_last_step = forwarded_method(LifeCycle.mark_last_step, "_life")

    def __init__(self, life: LifeCycle, participants: Participants, suffix: str = "") -> None:
        """Creates the context. `suffix` is appended to this process's branch ids to distinguish them from those of other processes."""
        self._life = life
        self.participants = participants
        self._requested: dict[str, ResourceManager] = {}
        """The resources in which a branch has begun or is about to begin, keyed by name."""
        self.local: ResourceManager | None = None
        """The database with `mode="local"`, if the transaction uses one. That database's commit decides the transaction."""
        self.open_branches: dict[str, OpenBranch] = {}
        """The branches with an open local transaction, by resource name."""
        self.branches: dict[str, Branch] = {}
        """The branches that this process has registered, in order."""
        self.refused: list[str] = []
        """The ids of the branches that were registered but had no effect."""
        self.votes: list[str] = []
        """The ids of the branches that voted yes in services that this process has called."""
        self._suffix = suffix
        self._opening = asyncio.Lock()
        """The lock that makes branches begin one at a time, in the order in which the application requests them.

        If all transactions use the same order, they cannot deadlock on pooled connections.
        """
        self._registering = asyncio.Lock()
        self._registering_early: asyncio.Task[None] | None = None
        self._remote_writes: set[tuple[str, str]] = set()
        """The service and the resource of each branch in the votes of called services that have written something."""
        self._withdrawn: set[str] = set()
        """The ids of the AT branches that have been undone with a failed scope."""
        self._counts: dict[str, int] = {}
        self._deferred: list[tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = []
        """The actions that three-phase commit has deferred, as (check, run) pairs. The `run` functions are called after all checks have
        passed.
        """

    def inner_response(self) -> PendingResponse | None:
        """Returns the `PendingResponse` with which the calling task must register its sessions, so that they end together with this
        transaction block.

        Returns None if this transaction block is not responsible for ending the task's sessions.
        """
        return None

    @asynccontextmanager
    async def work_on(self, resource: ResourceManager) -> AsyncIterator[Work]:
        """Yields this transaction's branch in a resource, and begins the branch on first use."""
        async with Child(self._scopes):
            work = await self.idle_work(resource)
            open_branch = self.open_branches[resource.name]
            is_taken = await open_branch.acquire(asyncio.current_task())
            try:
                yield work
                if is_taken and self._scopes.stage < Stage.CLOSED:
                    await self._flush(work)
            except GeneratorExit:  # Closing a generator early is not a failure.
                raise
            except BaseException as error:
                self.fail(error)
                raise
            finally:
                if is_taken:
                    open_branch.release()

    async def _flush(self, work: Work) -> None:
        try:
            await work.flush()
        except Exception as error:
            if not is_interruption(error):
                self._flush_error = error
            raise

    async def idle_work(self, resource: ResourceManager) -> Work:
        """Returns this transaction's branch in a resource, once no other task is using the branch.

        The caller has exclusive use of the branch only until the caller's next `await`.
        """
        async with Child(self._scopes):
            open_branch, task = await self._open_branch(resource), asyncio.current_task()
            while open_branch.used_by not in (None, task):
                await open_branch.wait_until_free(task)
                await self._scopes.undo_discarded()
            self._scopes.admit()
        return open_branch.work

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits. See `Coordinator.send` for the arguments."""
        work = await self.idle_work(self.participants.resources[TOPICS])
        assert isinstance(work, MessagesWork), work
        try:
            self._scopes.record(Effect("a message", work.add(topic, body, key=key, id=id)))
        except BadRequest as error:
            self.fail(error)
            raise

    def check_compatible(self, resource: ResourceManager) -> None:
        """Raises BadRequest if a branch in this resource cannot be combined with the transaction's other branches."""
        local = resource if resource.decides else self.local
        if local is None or resource.name == TOPICS:
            return
        if self._requested.keys() - {resource.name, TOPICS} or self.branches or not self.can_be_decided_here:
            raise local_mode_error(local.name)

    async def _open_branch(self, resource: ResourceManager) -> OpenBranch:
        self.check_open()
        if (open_branch := self.open_branches.get(resource.name)) is not None:
            return open_branch
        self.check_compatible(resource)
        self._requested[resource.name] = resource
        if resource.decides:
            self.local = resource
        self._register_early(resource)
        async with self._opening:
            open_branch = self.open_branches.get(resource.name)
            if open_branch is None:
                await self.participants.open(resource, self.log.id)
                branch = BranchId(self.log.id, self.gid, resource.name + self._suffix)
                work = await resource.begin(branch, timeout=self.left)
                if self._scopes.stage >= Stage.CLOSED:  # Another task has rolled the transaction back in the meantime.
                    await work.abandon()
                    self.check_open()
                open_branch = self.open_branches[resource.name] = OpenBranch(resource, work, branch.branch, self._span)
                self._register_early(resource)
            return open_branch

    async def _call_durably(self, action: BranchFinisher, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        raise NotImplementedError(type(self).__name__)

    async def register_action(self, action: BranchFinisher, arguments: bytes, *, resource: str = "") -> BranchId:
        """Registers an action call in the log before the action runs, so that the call is always confirmed or compensated."""
        self.check_open()
        name = await self.participants.qualified_name(action, self.log.id)
        stem = action.name[:STEM_LENGTH_MAX]
        count = self._counts[stem] = self._counts.get(stem, 0) + 1
        branch = Branch(
            f"{stem}.{count}{self._suffix}", Mode.ACTION, resource, name, arguments, worker=self.log.worker, trace=self._span.carried
        )
        await self._register([branch])
        try:
            self._scopes.admit()
        except Closed:
            self.mark_no_effect(branch.id)
            raise
        return BranchId(self.log.id, self.gid, branch.id)

    async def store_result(self, branch: str, value: bytes) -> None:
        """Stores the encoded result of an action's function for its handlers. This process keeps a copy, in case the log is unreachable."""
        self.branches[branch] = self.branches[branch]._replace(details=value)
        await self.log.store_result(self.gid, branch, value, timeout=self.left)

    def interruptible(self) -> AbstractAsyncContextManager[None]:
        """Wraps work that no database can roll back, and that must therefore end before the transaction does."""
        return Child(self._scopes, Effect("an action"))

    async def _withdraw(self, id: str) -> None:
        """Compensates an action or undoes an AT session while the transaction continues. Raises an error if that is not possible."""
        if (branch := self.branches.get(id)) is None:
            return
        if branch.mode == Mode.AT:
            *_, latest = (each for each in self.branches.values() if each.resource == branch.resource and each.id not in self._withdrawn)
            if latest is not branch:
                raise Refused(f"the later session {latest.id} might depend on it")
        with self._span.child("rollback", branch.participant_name, id):
            state, note = await self.participants.finish(self.log.id, self.gid, branch, commit=False)
        if state is not BranchState.ROLLED_BACK:
            raise Refused(note or "it has no cancel handler")
        if branch.mode == Mode.AT:
            self._withdrawn.add(id)  # The branch stays registered, because later sessions rely on its row locks.
        else:
            self.mark_no_effect(id)

    def _watch_steps(self, branches: Iterable[Branch]) -> None:
        """Hands the saga steps among these branches to `LateSteps`."""
        if steps := saga_steps(branches):
            self.participants.late_steps.watch(
                self.log, self.gid, steps, partial(self.participants.finish, self.log.id, self.gid, commit=False)
            )

    def _on_step_ended(self, id: str) -> None:
        """Does nothing in the caller, which learns the decision when its block ends."""
        return

    def interrupt(self) -> None:
        """Cancels the running actions and AT sessions."""
        self._scopes.cancel_actions()

    def next_branch(self, resource: str) -> BranchId:
        """Returns the id for the next local transaction in an AT database."""
        count = self._counts[resource] = self._counts.get(resource, 0) + 1
        return BranchId(self.log.id, self.gid, f"{resource}.{count}{self._suffix}")

    async def lock(self, branch: BranchId, resource: str, keys: Sequence[bytes], *, wait_s: float) -> int:
        """Registers an AT branch and acquires global locks on the rows that it has changed. Returns the branch's position in the
        transaction.

        Raises Refused if another transaction does not release one of the rows in time.
        """
        name = qualified(resource, self.participants.resources[resource].identity)
        registered = Branch(branch.branch, Mode.AT, name, worker=self.log.worker, trace=self._span.carried)
        until = asyncio.get_running_loop().time() + (wait_s if self.lock_s is None else self.lock_s)
        while True:
            async with self._registering:
                try:
                    answer = await self.write_lock(registered, keys)
                except asyncio.CancelledError:
                    self.branches[registered.id] = registered  # The locks may have been granted, so the rollback must release them.
                    raise
            if isinstance(answer, int):
                self.branches[registered.id] = registered
                return answer
            await wait_for_holder(self.log, answer, min(until, self.until))

    async def check_free(self, keys: Sequence[bytes], *, wait_s: float) -> None:
        """Waits until no other transaction holds a global lock on these rows. Raises Refused if the wait times out."""
        until = asyncio.get_running_loop().time() + (wait_s if self.lock_s is None else self.lock_s)
        while (taken := await self.log.taken(self.gid, keys, timeout=self.left)) is not None:
            await wait_for_holder(self.log, taken, min(until, self.until))

    def mark_no_effect(self, branch: str) -> None:
        """Records that a branch definitely had no effect, so there is nothing to compensate."""
        del self.branches[branch]
        self.refused.append(branch)

    def defer(self, check: Callable[[], Awaitable[None]], run: Callable[[], Awaitable[object]]) -> None:
        """Defers an action to the end of the transaction block. At that point, all check handlers run first, and then the actions."""
        self._scopes.append(self._deferred, (check, run), "a deferred action")

    async def _register(self, branches: list[Branch]) -> None:
        async with self._registering:
            await self.write_branches(branches)
            self.branches.update((branch.id, branch) for branch in branches)

    def _register_early(self, added: ResourceManager) -> None:
        """Starts registering the branches in the background once the transaction uses two databases.

        From that point on, the transaction is certain to need the coordinator's log.
        """
        if self._registering_early is None and not added.asks_for_decisions and len(self._databases()) > 1:
            self._registering_early = asyncio.create_task(self._register_databases())

    async def _register_databases(self) -> None:
        await self._register([self._branch_in(resource) for resource in self._databases()])

    def _databases(self) -> list[ResourceManager]:
        """Returns the resources whose branches must be registered in the log and are ready to be registered. A branch is ready once its
        database's identity and its `details` are known.
        """
        return [
            each
            for each in self._requested.values()
            if not each.asks_for_decisions
            and (each.name in self.open_branches or (not each.has_details and self.participants.is_open(each)))
        ]

    def _branch_in(self, resource: ResourceManager) -> Branch:
        open_branch = self.open_branches.get(resource.name)
        details = pack(dict(open_branch.work.details)) if open_branch is not None and open_branch.work.details else b""
        name = qualified(resource.name, resource.identity)
        return Branch(resource.name + self._suffix, Mode.XA, name, details=details, worker=self.log.worker, trace=self._span.carried)

    async def announce(self) -> None:
        """Ensures that the transaction is in the log, so that other services can join it. A joined transaction is already in the log."""
        return

    @abstractmethod
    async def write_branches(self, branches: list[Branch]) -> None:
        """Registers branches in the log. Raises Closed if the transaction has been decided."""

    @abstractmethod
    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | LockConflict:
        """Makes one attempt to register an AT branch with its row locks. See `CoordinatorLog.lock`."""

    async def _end_work(self) -> None:
        """Waits for the children, runs the deferred actions, and then stops accepting work."""
        scopes = self._scopes
        self._life.advance(Status.WAITING)
        if scopes.children or scopes.discarded:
            await scopes.wait_for_children(self.ended_by)
        while self._deferred:
            scopes.check_intact()
            deferred, self._deferred = self._deferred, []
            await gather_all([check() for check, _ in deferred])
            for _, run in deferred:
                scopes.check_intact()
                await run()
            await scopes.wait_for_children(self.ended_by)
        self._life.advance(Status.PREPARING)

    async def prepare(self) -> None:
        """Runs phase one, in which every branch votes. Raises the error of the first branch that votes no."""
        scopes = self._scopes
        if scopes.stage is not Stage.CLOSED:
            await self._end_work()
        scopes.check_intact()
        if self._requested:
            vote = Scope(scopes, "phase one")
            vote.is_vote = self.is_preparing = True
            try:
                await self._prepare_branches()
            finally:
                self.is_preparing = False
                vote.end()
            scopes.check_intact()

    async def _prepare_branches(self) -> None:
        if self._registering_early is not None:
            await self._registering_early
            self._registering_early = None  # The task's context refers to this transaction, which would create a reference cycle.
        for branch in list(self.branches.values()):
            if branch.mode == Mode.XA and branch.resource_name not in self.open_branches:
                self.mark_no_effect(branch.id)  # Its database was unreachable, and the application continued without it.
        if self.open_branches:
            if missing := [
                self._branch_in(open_branch.resource) for open_branch in self.open_branches.values() if open_branch.id not in self.branches
            ]:
                await self._register(missing)
            votes = [open_branch.prepare(self.ended_by) for open_branch in self.open_branches.values()]
            if self._observer is not None:
                votes = [self._observer.vote(each.id, vote) for each, vote in zip(self.open_branches.values(), votes)]
            await gather_all(votes)

    def leftovers(self) -> list[str]:
        """Returns one line of text for each local branch whose changes were not completely undone by the rollback."""
        return [
            f"{open_branch.id}: {open_branch.work.leftover}" for open_branch in self.open_branches.values() if open_branch.work.leftover
        ]

    async def abandon(self) -> None:
        """Waits for the children, and rolls back the branches that are not being prepared, which is safe without a decision."""
        self._life.advance(Status.ABANDONED)
        if self._scopes.children:
            await self._scopes.wait_for_children(self.ended_by)
        if self._registering_early is not None:
            await cancel_all(self._registering_early)
        unprepared = [open_branch for open_branch in self.open_branches.values() if open_branch.status is not OpenBranchStatus.PREPARING]
        await asyncio.gather(*(open_branch.work.abandon() for open_branch in unprepared))
        for open_branch in unprepared:
            if open_branch.id in self.branches and not open_branch.work.leftover:
                self.mark_no_effect(open_branch.id)


def local_mode_error(database: str) -> BadRequest:
    """Returns the error for combining a `mode="local"` session with another participant."""
    return BadRequest(
        f'{database} has mode="local", so its session cannot be undone after it commits and can be combined only with messages, '
        f'and not with an idempotency key. Use `@{database}.action` with a `cancel` handler, or mode="at" or "xa"'
    )
