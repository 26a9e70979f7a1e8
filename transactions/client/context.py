"""Tracks a global transaction in a process that began or joined it. This module manages the transaction's life cycle, and manages its
branches until they vote.

Invariants:

- Work that can outlive this process is registered in the log before it is done.
- A failed branch fails the whole transaction, even if the application has caught the exception.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from enum import IntEnum, auto

from quorate import isolation, tracing
from quorate._renamed import RenamedMembers
from quorate.errors import BadRequest, Refused
from quorate.tasks import cancel_all, gather_all
from quorate.transactions.client.events import Observer
from quorate.transactions.client.participants import BranchFinisher, Participants
from quorate.transactions.client.responses import PendingResponse
from quorate.transactions.commands import LockConflict
from quorate.transactions.errors import Closed, NoTransaction, Outcome, RolledBack
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.owners import qualified
from quorate.transactions.records import Branch, Mode, State, describe_row, pack
from quorate.transactions.resources import BRANCH_LENGTH_MAX, TOPICS, BranchId, ResourceManager, Work
from quorate.transactions.topics.client.branch import MessagesWork


class Status(IntEnum):
    """The status of a transaction in this process. The status only advances, in the order in which the members are listed."""

    NEW = auto()
    NESTED = auto()
    """This transaction block is nested in another one. All work is delegated to the outer transaction."""
    ACTIVE = auto()
    """The transaction accepts work, even after a failure. The failure is stored in `failure` and causes a rollback when the transaction
    block ends.
    """
    LAST_STEP_DONE = auto()
    """A saga step without a compensation has run, so no further work is accepted."""
    CLOSED = auto()
    """The transaction block has ended, and the branches are being prepared or abandoned. If a service joins the transaction but never
    votes, the transaction stays in this status in that service.
    """
    VOTED = auto()
    """This service joined the transaction and has voted. The coordinator will arrange for its branches to be committed or rolled back."""
    DECIDING = auto()
    """Every branch has voted yes, and the commit has been requested."""
    IN_DOUBT = auto()
    """The decision is unknown, so this process must neither commit nor roll back."""
    COMMITTING = auto()
    ROLLING_BACK = auto()
    ENDED = auto()
    """This process has finished all the branches that it was able to finish, and `outcome` holds the result."""


TRANSITIONS = {
    Status.NEW: (Status.ACTIVE, Status.NESTED),
    Status.ACTIVE: (Status.LAST_STEP_DONE, Status.CLOSED),
    Status.LAST_STEP_DONE: (Status.CLOSED,),
    Status.CLOSED: (Status.DECIDING, Status.ROLLING_BACK, Status.VOTED, Status.ENDED),  # An empty transaction ends without a decision.
    Status.DECIDING: (Status.COMMITTING, Status.ROLLING_BACK, Status.IN_DOUBT),
    Status.COMMITTING: (Status.ENDED,),
    Status.ROLLING_BACK: (Status.ENDED,),
}
"""The statuses that may follow each status. A status without an entry is final. `TransactionContext._become` makes every transition."""
OPEN = (Status.ACTIVE, Status.LAST_STEP_DONE)


class OpenBranchStatus(IntEnum):
    """The status of a branch whose local transaction is open. It starts as `WORKING` and changes to either `DECIDING` or `PREPARING`."""

    WORKING = auto()
    DECIDING = auto()
    """The branch's local commit will decide the global transaction. Until that commit, the branch can still be rolled back safely."""
    PREPARING = auto()
    """PREPARE may have been sent. From then on, only the coordinator's decision can end the branch."""


SUFFIX_BYTES = 6
"""The number of random bytes in the branch ids of a joined request. A branch with a repeated id would be mistaken for a retry."""
STEM_LENGTH_MAX = BRANCH_LENGTH_MAX - len(".100.") - 2 * SUFFIX_BYTES
"""The number of characters of an action's name that fit into a branch id beside the call's number and the suffix."""
LOCK_RETRY_DELAY_S = 0.005
"""The minimum delay before a row lock is requested again, even if the coordinator responds immediately."""
HOLDER_STATES = {
    State.ACTIVE: "which is undecided",
    State.ROLLED_BACK: "which is being rolled back",
    State.COMMITTED: "which has just committed",
}

current: ContextVar["TransactionContext | None"] = ContextVar("quorate_transaction", default=None)
"""The transaction of the enclosing `async with` block."""


def current_context(log: CoordinatorLog | None = None) -> "TransactionContext":
    """Returns the current transaction. Raises NoTransaction if there is none, or if it belongs to another coordinator."""
    context = current.get()
    if context is None:
        raise NoTransaction("this operation must run inside a transaction; wrap it in `async with coordinator.begin():`")
    if log is not None and context.log is not log:
        raise NoTransaction(
            "the current transaction belongs to another Coordinator; begin the transaction on the Coordinator that this operation uses"
        )
    return context


class OpenBranch:
    """A branch whose local transaction is open."""

    def __init__(self, resource: ResourceManager, work: Work, id: str, parent: tracing.Span) -> None:
        self.resource = resource
        self.work = work
        self.id = id
        self._parent = parent
        self.status = OpenBranchStatus.WORKING
        self.is_sealed = False
        """True once `prepare` has had its turn. The work of a task that was still waiting for the branch would be lost."""
        self.used_by: asyncio.Task[object] | None = None
        self._released: asyncio.Event | None = None
        """The event that is set when the branch is released. It exists only while other tasks are waiting."""

    async def wait_until_free(self, task: "asyncio.Task[object] | None") -> None:
        """Waits until no other task is using the branch."""
        while self.used_by is not None and self.used_by is not task:
            self._released = self._released or asyncio.Event()
            await self._released.wait()

    async def acquire(self, task: "asyncio.Task[object] | None") -> bool:
        """Acquires the branch for a task, because a session can serve only one task at a time.

        Returns True if the branch was acquired, in which case the caller must call `release`. Returns False if the task already holds the
        branch, for example in a nested block.
        """
        if self.used_by is not None:
            await self.wait_until_free(task)
        was_free, self.used_by = self.used_by is None, task
        return was_free

    def release(self) -> None:
        if self._released is not None:
            self._released.set()
        self.used_by = self._released = None

    async def prepare(self, ended_by: "asyncio.Task[object] | None") -> None:
        """Prepares the branch once no other task is using it.

        `ended_by` is the task that ends the transaction block. This method does not wait for that task, even if the task still holds the
        session. A task can still hold the session in an abandoned generator, or while an HTTP response is being sent.
        """
        is_taken = (self.used_by is None or self.used_by is not ended_by) and await self.acquire(asyncio.current_task())
        self.is_sealed = True
        try:
            if self.status is OpenBranchStatus.WORKING:
                self.status = OpenBranchStatus.PREPARING
            with self._parent.child("prepare", self.resource.name, self.id):
                await self.work.prepare()
        finally:
            if is_taken:
                self.release()


class TransactionContext(RenamedMembers, ABC):
    """The state of a global transaction in this process. `gid` is the transaction's permanent id."""

    phases = 2
    _span = tracing.NO_SPAN
    _observer: Observer | None = None
    can_be_decided_here = False
    """True if a local commit can decide the transaction.

    This requires that the transaction is not in the coordinator's log and that no other process has joined it.

    :meta private:
    """
    is_preparing = False
    """True while the block has ended but the application's code can still run, for example in a session's `before_commit` listener.

    :meta private:
    """
    ordinal = 0
    """The transaction's number from `ORDINALS`, or 0 if this process has joined it and therefore never calls `after_commit`.

    :meta private:
    """
    lock_s: float | None = None
    """How long to wait for a global row lock, in seconds. None means that the database's own setting applies."""

    def __init__(self, log: CoordinatorLog, participants: Participants, gid: str, suffix: str = "") -> None:
        """Creates the context. `suffix` is appended to this process's branch ids to distinguish them from those of other processes."""
        self.log = log
        self.participants = participants
        self.gid = gid
        self._status = Status.NEW
        self.outcome = Outcome.UNDECIDED
        self.differences: tuple[str, ...] = ()
        """One line of text for each branch that did not follow the decision or has not been undone yet. The lines are filled in when the
        transaction block ends.
        """
        self.until = 0.0
        """The deadline, on the event loop's clock."""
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
        self.after_commit: list[Callable[[], Awaitable[None]]] = []
        """The acknowledgements of messages that take effect if the transaction commits.

        :meta private:
        """
        self.failure: BaseException | None = None
        self._suffix = suffix
        self._opening = asyncio.Lock()
        """The lock that makes branches begin one at a time, in the order in which the application requests them.

        If all transactions use the same order, they cannot deadlock on pooled connections.
        """
        self._registering = asyncio.Lock()
        self._registering_early: asyncio.Task[None] | None = None
        self.ended_by: asyncio.Task[object] | None = None
        self._interruptible: dict[asyncio.Timeout, asyncio.Event] = {}
        """One entry for each running `async with interruptible()` block. The key is the `asyncio.Timeout` that can interrupt the block, and
        the value is an event that is set when the block ends.
        """
        self.working_tasks: list[asyncio.Task[object] | None] = []
        """The tasks that are running work under `interruptible`."""
        self._last_step = ""
        """The description of the step that caused LAST_STEP_DONE, for error messages."""
        self._counts: dict[str, int] = {}
        self._deferred: list[tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = []
        """The actions that three-phase commit has deferred, as (check, run) pairs. The `run` functions are called after all checks have
        passed.
        """

    def _become(self, status: Status) -> None:
        assert status in TRANSITIONS.get(self._status, ()), f"transaction {self.gid} cannot go from {self._status.name} to {status.name}"
        self._status = status
        if isolation.on_transition is not None:
            isolation.on_transition(self, status)

    def _close(self) -> None:
        """Stops accepting work. This method is idempotent, because `abandon` can be called after `prepare`, or concurrently from another
        task.
        """
        if self._status in OPEN:
            self._become(Status.CLOSED)

    @property
    def is_closed(self) -> bool:
        """True once the transaction block has ended."""
        return self._status >= Status.CLOSED

    @property
    def left(self) -> float:
        """The number of seconds until the deadline."""
        return max(0.001, self.until - asyncio.get_running_loop().time())

    def inner_response(self) -> PendingResponse | None:
        """Returns the `PendingResponse` with which the calling task must register its sessions, so that they end together with this
        transaction block.

        Returns None if this transaction block is not responsible for ending the task's sessions.
        """
        return None

    def _work_span(self, operation: str, target: str, mode: str = "") -> tracing.Span:
        """Starts the span of an action or a session under the current span, which can be the application's."""
        return tracing.span(f"{operation} {target}", {"quorate.transaction.id": self.gid, "quorate.branch.mode": mode})

    def check_open(self) -> None:
        if self._status is Status.ACTIVE:
            return
        if self.is_closed:
            raise Closed(f"transaction {self.gid} accepts no more work because its `async with` block has ended")
        if self._status is Status.LAST_STEP_DONE:
            raise BadRequest(
                f"no work can follow {self._last_step}: it has no compensation, so it must be the last step; do this work "
                "earlier, or declare a `cancel` handler for that step"
            )
        raise BadRequest(
            "this Transaction object is not active, so its work would never be committed; use the object that `async with "
            "coordinator.begin() as tx` binds to `tx`"
        )

    def fail(self, error: BaseException) -> None:
        """Marks the transaction as failed, so that it rolls back even if the application catches the exception."""
        self.failure = self.failure or error

    @asynccontextmanager
    async def work_on(self, resource: ResourceManager) -> AsyncIterator[Work]:
        """Yields this transaction's branch in a resource, and begins the branch on first use."""
        await self.idle_work(resource)
        open_branch = self.open_branches[resource.name]
        is_taken = await open_branch.acquire(asyncio.current_task())
        try:
            yield open_branch.work
        except GeneratorExit:  # Closing a generator early is not a failure.
            raise
        except BaseException as error:
            self.fail(error)
            raise
        finally:
            if is_taken:
                open_branch.release()

    async def idle_work(self, resource: ResourceManager) -> Work:
        """Returns this transaction's branch in a resource, once no other task is using the branch.

        The caller has exclusive use of the branch only until the caller's next `await`.
        """
        open_branch = await self._open_branch(resource)
        if open_branch.used_by is not None:
            await open_branch.wait_until_free(asyncio.current_task())
        if open_branch.is_sealed or resource.name not in self.open_branches:
            self.check_open()
        return open_branch.work

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits. See `Coordinator.send` for the arguments."""
        work = await self.idle_work(self.participants.resources[TOPICS])
        assert isinstance(work, MessagesWork), work
        try:
            work.add(topic, body, key=key, id=id)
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
                if self.is_closed:  # Another task ended the block in the meantime, without knowing about this branch.
                    await work.abandon()
                    self.check_open()
                open_branch = self.open_branches[resource.name] = OpenBranch(resource, work, branch.branch, self._span)
                self._register_early(resource)
            return open_branch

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
        if self.is_closed:
            self.check_open()
        return BranchId(self.log.id, self.gid, branch.id)

    async def store_result(self, branch: str, value: bytes) -> None:
        """Stores the encoded result of an action's function for its handlers. This process keeps a copy, in case the log is unreachable."""
        self.branches[branch] = self.branches[branch]._replace(details=value)
        await self.log.store_result(self.gid, branch, value, timeout=self.left)

    @asynccontextmanager
    async def interruptible(self) -> AsyncIterator[None]:
        """Wraps work that no database can roll back.

        The work must end before it is compensated. If the transaction's block fails while the work is running in another task, the work is
        interrupted.
        """
        ended, task = asyncio.Event(), asyncio.current_task()
        try:
            async with asyncio.timeout(None) as interruption:
                self._interruptible[interruption] = ended
                self.working_tasks.append(task)
                try:
                    yield
                finally:
                    del self._interruptible[interruption]
                    self.working_tasks.remove(task)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError):
                self.fail(error)  # It is unknown how much of the work was done.
            elif interruption.expired():
                closed = Closed(f"transaction {self.gid} was rolled back while this operation was running")
                self.fail(closed)
                raise closed from error
            raise
        finally:
            ended.set()

    def interrupt(self) -> None:
        """Cancels all work that is running under `interruptible`, because the transaction is being rolled back."""
        for interruption in self._interruptible:
            if not interruption.expired():
                interruption.reschedule(asyncio.get_running_loop().time())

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
            await self._wait_for(answer, until)

    async def check_free(self, keys: Sequence[bytes], *, wait_s: float) -> None:
        """Waits until no other transaction holds a global lock on these rows. Raises Refused if the wait times out."""
        until = asyncio.get_running_loop().time() + (wait_s if self.lock_s is None else self.lock_s)
        while (taken := await self.log.taken(self.gid, keys, timeout=self.left)) is not None:
            await self._wait_for(taken, until)

    async def _wait_for(self, taken: LockConflict, until: float) -> None:
        """Waits until the transaction that holds the lock is decided.

        Raises Refused without waiting if the holder is rolling back. The holder must then restore a row that this transaction has locked in
        the database, so waiting would deadlock.
        """
        left = min(until, self.until) - asyncio.get_running_loop().time()
        if taken.state != State.ACTIVE or left <= 0:
            since_s = max(0, self.log.now_ms() - taken.since_ms) / 1000
            holder = f"transaction {taken.gid}, {HOLDER_STATES[taken.state]} ({since_s:.1f} s so far)"
            raise Refused(f"{describe_row(taken.key)} is locked by {holder}; nothing was changed")
        await self.log.settled(taken.gid, timeout=left)
        await asyncio.sleep(LOCK_RETRY_DELAY_S)

    def mark_no_effect(self, branch: str) -> None:
        """Records that a branch definitely had no effect, so there is nothing to compensate."""
        del self.branches[branch]
        self.refused.append(branch)

    def mark_last_step(self, action: str) -> None:
        self._last_step = action
        # A step in another task may finish after the block has ended, or after another step without a compensation.
        if self._status is Status.ACTIVE:
            self._become(Status.LAST_STEP_DONE)

    def defer(self, check: Callable[[], Awaitable[None]], run: Callable[[], Awaitable[object]]) -> None:
        """Defers an action to the end of the transaction block. At that point, all check handlers run first, and then the actions."""
        self._deferred.append((check, run))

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

    async def prepare(self) -> None:
        """Runs phase one, in which every branch votes. Raises the error of the first branch that votes no."""
        if self._deferred:
            await gather_all([check() for check, _ in self._deferred])
            for _, run in self._deferred:
                await run()
        self._close()
        self.is_preparing = True
        try:
            await self._prepare_branches()
        finally:
            self.is_preparing = False
        self._check_not_failed()

    def _check_not_failed(self) -> None:
        if self.failure is not None:
            raise RolledBack(f"one of its operations failed: {error_text(self.failure)}") from self.failure

    async def _prepare_branches(self) -> None:
        for ended in list(self._interruptible.values()):
            await ended.wait()
        self._check_not_failed()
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
        """Interrupts running work, and rolls back the branches that are not being prepared. Both steps are safe without the coordinator's
        decision.
        """
        self._close()
        if self._registering_early is not None:
            await cancel_all(self._registering_early)
        self.interrupt()
        for ended in list(self._interruptible.values()):
            await ended.wait()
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


def error_text(error: BaseException) -> str:
    """Returns the message of an exception, or its class name if it has none. UTF-8 can encode the result, so it can be logged."""
    try:
        return str(error).encode(errors="backslashreplace").decode() or type(error).__name__
    except Exception:
        return type(error).__name__
