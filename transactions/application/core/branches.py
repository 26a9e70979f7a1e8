"""Opens, registers, prepares and withdraws the branches that a transaction has in this process.

Invariants:

- Work that can outlive this process is registered in the log before it is done.
- A failed branch fails the whole transaction, even if the application has caught the exception.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from hashlib import blake2b

from quorate.errors import BadRequest, own_refusal
from quorate.interruptions import is_interruption
from quorate.retained_locks import enclosing_locks
from quorate.tasks import cancel_all, gather_all
from quorate.transactions.application.core.events import Observer
from quorate.transactions.application.core.life_cycle import Status
from quorate.transactions.application.core.locks import TransactionLocks
from quorate.transactions.application.core.open_branch import OpenBranch, OpenBranchStatus
from quorate.transactions.application.core.participants import BranchFinisher
from quorate.transactions.application.core.registrar import Registrar, local_mode_error
from quorate.transactions.application.core.scopes import Child, Effect, Scope, Stage
from quorate.transactions.application.topics.branch import MessagesWork
from quorate.transactions.model.errors import Closed
from quorate.transactions.model.owners import qualified
from quorate.transactions.model.records import Branch, BranchState, Mode, pack
from quorate.transactions.model.resources import BRANCH_LENGTH_MAX, TOPICS, BranchId, DatabaseResource, ResourceManager, Work

SUFFIX_BYTES = 6
"""The number of random bytes in the branch ids of a joined request. A branch with a repeated id would be mistaken for a retry."""
STEM_LENGTH_MAX = BRANCH_LENGTH_MAX - len(".100.") - 2 * SUFFIX_BYTES
"""The number of characters of an action's name that fit into a branch id beside the call's number and the suffix."""
SECOND_BRANCH = (
    "but each request has its own XA branch, which cannot see the writes of another; do this work in one request, or declare the "
    'database with mode="at"'
)


class Branches:
    """The branches of one transaction until they vote. `suffix` distinguishes their ids from those of other processes."""

    flush_error: Exception | None = None
    """The error from the end of a session's block. It is the database's vote, so the transaction's block reports it as RolledBack."""
    _locks: TransactionLocks | None = None
    _has_released_locks = False

    def __init__(self, registrar: Registrar, suffix: str = "", observer: Observer | None = None) -> None:
        self.registrar = registrar
        self.life = registrar.life
        self.observer = observer
        self._participants = registrar.participants
        self._requested: dict[str, ResourceManager] = {}
        """The resources in which a branch has begun or is about to begin, keyed by name."""
        self.open: dict[str, OpenBranch] = {}
        """The branches with an open local transaction, by resource name."""
        self._suffix = suffix
        self._opening = asyncio.Lock()
        """The lock that makes branches begin one at a time, in the order in which the application requests them.

        If all transactions use the same order, they cannot deadlock on pooled connections.
        """
        self._registering_early: asyncio.Task[None] | None = None
        self.withdrawn: set[str] = set()
        """The ids of the AT branches that have been undone with a failed scope."""
        self._counts: dict[str, int] = {}
        self._deferred: list[tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = []
        """The actions that three-phase commit has deferred, as (check, run) pairs. The `run` functions are called after all checks have
        passed.
        """

    @asynccontextmanager
    async def work_on(self, resource: ResourceManager) -> AsyncIterator[Work]:
        """Yields this transaction's branch in a resource, and begins the branch on first use."""
        async with Child(self.life.scopes):
            work = await self.idle_work(resource)
            open_branch = self.open[resource.name]
            is_taken = await open_branch.acquire(asyncio.current_task())
            try:
                yield work
                if is_taken and self.life.scopes.stage < Stage.CLOSED:
                    await self._flush(work)
            except GeneratorExit:  # Closing a generator early is not a failure.
                raise
            except BaseException as error:
                self.life.fail(error)
                raise
            finally:
                if is_taken:
                    open_branch.release()

    async def _flush(self, work: Work) -> None:
        try:
            await work.flush()
        except Exception as error:
            if not is_interruption(error):
                self.flush_error = error
            raise

    async def idle_work(self, resource: ResourceManager) -> Work:
        """Returns this transaction's branch in a resource, once no other task is using the branch.

        The caller has exclusive use of the branch only until the caller's next `await`.
        """
        async with Child(self.life.scopes):
            open_branch, task = await self._open_branch(resource), asyncio.current_task()
            while open_branch.used_by not in (None, task):
                await open_branch.wait_until_free(task)
                await self.life.scopes.undo_discarded()
            self.life.scopes.admit()
        return open_branch.work

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits. See `Transaction.send`."""
        work = await self.idle_work(self._participants.resources[TOPICS])
        assert isinstance(work, MessagesWork), work
        try:
            self.life.scopes.record(Effect("a message", work.add(topic, body, key=key, id=id)))
        except BadRequest as error:
            self.life.fail(error)
            raise

    def check_compatible(self, resource: ResourceManager) -> None:
        """Raises BadRequest if a branch in this resource cannot be combined with the transaction's other branches."""
        local = resource if resource.decides else self.registrar.local
        if local is None or resource.name == TOPICS:
            return
        if self._requested.keys() - {resource.name, TOPICS} or self.registrar.branches or not self.registrar.can_be_decided_here:
            raise local_mode_error(local.name)

    async def _open_branch(self, resource: ResourceManager) -> OpenBranch:
        self.life.check_open()
        if self.registrar.written_elsewhere and isinstance(resource, DatabaseResource):
            await self._check_not_written_elsewhere(resource)
        if (open_branch := self.open.get(resource.name)) is not None:
            return open_branch
        self.check_compatible(resource)
        self._requested[resource.name] = resource
        if resource.decides:
            self.registrar.decide_by(resource)
        self._register_early(resource)
        async with self._opening:
            open_branch = self.open.get(resource.name)
            if open_branch is None:
                await self._participants.open(resource, self.life.log.id)
                branch = BranchId(self.life.log.id, self.life.gid, resource.name + self._suffix)
                work = await resource.begin(branch, timeout=self.life.left)
                if self.life.scopes.stage >= Stage.CLOSED:  # Another task has rolled the transaction back in the meantime.
                    await work.abandon()
                    self.life.check_open()
                open_branch = self.open[resource.name] = OpenBranch(resource, work, branch.branch, self.life.span)
                self._register_early(resource)
            return open_branch

    async def _check_not_written_elsewhere(self, database: DatabaseResource) -> None:
        """Refuses a session that would miss the transaction's own writes. A prepared branch cannot be reopened."""
        await self._participants.open(database, self.life.log.id)
        if self._digest(database) in self.registrar.written_elsewhere:
            refusal = BadRequest(f"transaction {self.life.gid} has written to database {database.name} in another request, {SECOND_BRANCH}")
            self.life.fail(refusal)
            raise refusal

    def written(self) -> set[str]:
        """Returns a digest for each XA database that the transaction is known to have written, here or in another process."""
        own = (each.resource for each in list(self.open.values()) if each.work.has_written)
        return self.registrar.written_elsewhere | {self._digest(each) for each in own if isinstance(each, DatabaseResource)}

    def _digest(self, database: DatabaseResource) -> str:
        # Services that share a database have their own tables in it.
        return blake2b(f"{self._participants.service} {database.identity}".encode(), digest_size=6).hexdigest()

    async def register_action(self, action: BranchFinisher, arguments: bytes, *, resource: str = "") -> BranchId:
        """Registers an action call in the log before the action runs, so that the call is always confirmed or compensated."""
        self.life.check_open()
        name = await self._participants.qualified_name(action, self.life.log.id)
        id = self.next_branch(action.name[:STEM_LENGTH_MAX])
        branch = Branch(id.branch, Mode.ACTION, resource, name, arguments, worker=self.life.log.worker, trace=self.life.span.carried)
        await self.registrar.register([branch])
        try:
            self.life.scopes.admit()
        except Closed:
            self.registrar.mark_no_effect(branch.id)
            raise
        return id

    def interruptible(self) -> AbstractAsyncContextManager[None]:
        """Wraps work that no database can roll back, and that must therefore end before the transaction does."""
        return Child(self.life.scopes, Effect("an action"))

    async def withdraw(self, id: str) -> None:
        """Compensates an action or undoes an AT session while the transaction continues. Raises an error if that is not possible."""
        registered = self.registrar.branches
        if (branch := registered.get(id)) is None:
            return
        if branch.mode == Mode.AT:
            *_, latest = (each for each in registered.values() if each.resource == branch.resource and each.id not in self.withdrawn)
            if latest is not branch:
                raise own_refusal(f"the later session {latest.id} might depend on it")
        with self.life.span.child("rollback", branch.participant_name, id):
            state, note = await self._participants.finish(self.life.log.id, self.life.gid, branch, commit=False)
        if state is not BranchState.ROLLED_BACK:
            raise own_refusal(note or "it has no cancel handler")
        if branch.mode == Mode.AT:
            self.withdrawn.add(id)  # The branch stays registered, because later sessions rely on its row locks.
        else:
            self.registrar.mark_no_effect(id)

    def next_branch(self, resource: str) -> BranchId:
        """Returns the id for the next session in an AT database, or for the next call of an action."""
        count = self._counts[resource] = self._counts.get(resource, 0) + 1
        return BranchId(self.life.log.id, self.life.gid, f"{resource}.{count}{self._suffix}")

    def defer(self, check: Callable[[], Awaitable[None]], run: Callable[[], Awaitable[object]]) -> None:
        """Defers an action to the end of the transaction block. At that point, all check handlers run first, and then the actions."""
        self.life.scopes.append(self._deferred, (check, run), "a deferred action")

    def _register_early(self, added: ResourceManager) -> None:
        """Starts registering the branches in the background once the transaction uses two databases.

        From that point on, the transaction is certain to need the coordinator's log.
        """
        if self._registering_early is None and not added.asks_for_decisions and len(self._databases()) > 1:
            self._registering_early = asyncio.create_task(self._register_databases())

    async def _register_databases(self) -> None:
        await self.registrar.register([self.branch_in(resource) for resource in self._databases()])

    def _databases(self) -> list[ResourceManager]:
        """Returns the resources whose branches must be registered in the log and are ready to be registered. A branch is ready once its
        database's identity and its `details` are known.
        """
        return [
            each
            for each in self._requested.values()
            if not each.asks_for_decisions and (each.name in self.open or (not each.has_details and self._participants.is_open(each)))
        ]

    def branch_in(self, resource: ResourceManager) -> Branch:
        open_branch = self.open.get(resource.name)
        details = pack(dict(open_branch.work.details)) if open_branch is not None and open_branch.work.details else b""
        name = qualified(resource.name, resource.identity)
        return Branch(
            resource.name + self._suffix, Mode.XA, name, details=details, worker=self.life.log.worker, trace=self.life.span.carried
        )

    async def end_work(self) -> None:
        """Waits for the children, runs the deferred actions, and then stops accepting work."""
        scopes = self.life.scopes
        self.life.advance(Status.WAITING)
        if scopes.children or scopes.discarded:
            await scopes.wait_for_children(self.life.ended_by)
        while self._deferred:
            scopes.check_intact()
            deferred, self._deferred = self._deferred, []
            await gather_all([check() for check, _ in deferred])
            for _, run in deferred:
                scopes.check_intact()
                await run()
            await scopes.wait_for_children(self.life.ended_by)
        await self.life.calls.check_all_started()
        self.life.advance(Status.PREPARING)

    async def prepare(self) -> None:
        """Runs phase one, in which every branch votes. Raises the error of the first branch that votes no."""
        scopes = self.life.scopes
        if scopes.stage is not Stage.CLOSED:
            await self.end_work()
        scopes.check_intact()
        if self._requested:
            vote = Scope(scopes, "phase one")
            vote.is_vote = True
            try:
                await self._prepare_branches()
            finally:
                vote.end()
            scopes.check_intact()
        if (self._locks is not None or enclosing_locks()) and (locks := self.locks) is not None:
            locks.check_held()

    async def _prepare_branches(self) -> None:
        if self._registering_early is not None:
            await self._registering_early
            self._registering_early = None  # The task's context refers to this transaction, which would create a reference cycle.
        for branch in list(self.registrar.branches.values()):
            if branch.mode == Mode.XA and branch.resource_name not in self.open:
                self.registrar.mark_no_effect(branch.id)  # Its database was unreachable, and the application continued without it.
        if self.open:
            if missing := [
                self.branch_in(open_branch.resource) for open_branch in self.open.values() if open_branch.id not in self.registrar.branches
            ]:
                await self.registrar.register(missing)
            votes = [open_branch.prepare(self.life.ended_by) for open_branch in self.open.values()]
            if self.observer is not None:
                votes = [self.observer.vote(each.id, vote) for each, vote in zip(self.open.values(), votes)]
            await gather_all(votes)

    @property
    def has_written(self) -> bool:
        """True if a commit would change anything."""
        return (
            any(each.work.has_written for each in self.open.values())
            or any(each.pending() for each in list(self.life.scopes.sessions))
            or any(each.mode != Mode.XA for each in self.registrar.branches.values())
            or bool(self.registrar.remote_writes or self._deferred)
        )

    @property
    def locks(self) -> TransactionLocks | None:
        """The keeper of the locks that are released inside the transaction, or None once the transaction has ended."""
        if self._locks is None and not self._has_released_locks:
            self._locks = TransactionLocks(self.registrar)
        return self._locks

    async def release_locks(self, *, is_finished: bool) -> None:
        """Releases the retained locks once the branches are finished. `is_finished` says that they are known to be."""
        locks, self._locks = self._locks, None
        self._has_released_locks = True
        if locks is not None:
            await locks.release(is_finished=is_finished)

    def leftovers(self) -> list[str]:
        """Returns one line of text for each local branch whose changes were not completely undone by the rollback."""
        return [f"{open_branch.id}: {open_branch.work.leftover}" for open_branch in self.open.values() if open_branch.work.leftover]

    async def abandon(self) -> None:
        """Waits for the children, and rolls back the branches that are not being prepared, which is safe without a decision."""
        self.life.advance(Status.ABANDONED)
        if self.life.scopes.children:
            await self.life.scopes.wait_for_children(self.life.ended_by)
        if self._registering_early is not None:
            await cancel_all(self._registering_early)
        unprepared = [open_branch for open_branch in self.open.values() if open_branch.status is not OpenBranchStatus.PREPARING]
        await asyncio.gather(*(open_branch.work.abandon() for open_branch in unprepared))
        for open_branch in unprepared:
            if open_branch.id in self.registrar.branches and not open_branch.work.leftover:
                self.registrar.mark_no_effect(open_branch.id)
