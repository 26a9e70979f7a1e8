"""What one process does inside a transaction, whether it began or joined it: its life cycle, and its branches up to their votes.

The invariants: work that outlives this process is in the log before it exists, and a branch that has failed fails the whole transaction,
even if the application has caught its exception.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from enum import IntEnum, auto

from quorate.errors import BadRequest, Refused
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.responses import PendingResponse
from quorate.transactions.commands import Taken
from quorate.transactions.errors import Closed, NoTransaction, Outcome, RolledBack
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import Branch, Mode, State, pack, row_named
from quorate.transactions.resources import TOPICS, BranchId, ResourceManager, Work
from quorate.transactions.tasks import cancel_all, together
from quorate.transactions.topics.client.branch import MessagesWork


class Status(IntEnum):
    """The life cycle of a transaction in this process. It only moves forward, in this order."""

    NEW = auto()
    NESTED = auto()
    """The block stands inside another one, whose transaction does all the work."""
    ACTIVE = auto()
    """Work is accepted, also after a failure: that is kept in `failure`, and takes effect when the block ends."""
    LAST_STEP_DONE = auto()
    """A saga step without a compensation has run, so nothing may follow it."""
    CLOSED = auto()
    """The block has ended, and the branches are being prepared or abandoned. A service that joined and never votes stays here."""
    VOTED = auto()
    """The answer of a service that joined is ready. The coordinator has its branches finished."""
    DECIDING = auto()
    """Every branch has voted yes, and the commit has been requested."""
    IN_DOUBT = auto()
    """The decision is unknown, so this process must neither commit nor roll back."""
    COMMITTING = auto()
    ROLLING_BACK = auto()
    ENDED = auto()
    """This process has finished the branches that it could, and `outcome` has the result."""


TRANSITIONS = {
    Status.NEW: (Status.ACTIVE, Status.NESTED),
    Status.ACTIVE: (Status.LAST_STEP_DONE, Status.CLOSED),
    Status.LAST_STEP_DONE: (Status.CLOSED,),
    Status.CLOSED: (Status.DECIDING, Status.ROLLING_BACK, Status.VOTED, Status.ENDED),  # An empty transaction ends without a decision.
    Status.DECIDING: (Status.COMMITTING, Status.ROLLING_BACK, Status.IN_DOUBT),
    Status.COMMITTING: (Status.ENDED,),
    Status.ROLLING_BACK: (Status.ENDED,),
}
"""The statuses that may follow each status. One that is not a key is final. `Participation._become` makes every change."""
OPEN = (Status.ACTIVE, Status.LAST_STEP_DONE)


class PartStatus(IntEnum):
    """The life cycle of an open branch, which begins as WORKING and takes one of the other two ways."""

    WORKING = auto()
    DECIDING = auto()
    """The branch's own commit is the decision, so it can be abandoned until then."""
    PREPARING = auto()
    """PREPARE may have been sent. From then on only the decision can end the branch."""


PAUSE_S = 0.005
"""Before asking again, also where the coordinator answers at once."""
HOLDERS = {
    State.ACTIVE: "which is undecided",
    State.ROLLED_BACK: "which is being undone",
    State.COMMITTED: "which has just committed",
}

current: ContextVar["Participation | None"] = ContextVar("quorate_transaction", default=None)
"""The one whose block this code runs in."""


def current_participation(log: CoordinatorLog | None = None) -> "Participation":
    """NoTransaction outside of any, or inside one of another coordinator."""
    participation = current.get()
    if participation is None:
        raise NoTransaction("this belongs into a transaction: `async with tx.begin():` around it")
    if log is not None and participation.log is not log:
        raise NoTransaction("the transaction here is one of another Coordinator")
    return participation


class Part:
    """A branch whose local transaction is open."""

    def __init__(self, resource: ResourceManager, work: Work, id: str) -> None:
        self.resource = resource
        self.work = work
        self.id = id
        self.status = PartStatus.WORKING
        self.used_by: asyncio.Task[object] | None = None
        self._freed: asyncio.Event | None = None
        """While others wait for it."""

    async def until_free(self, task: "asyncio.Task[object] | None") -> None:
        """Until no other task than this one uses it."""
        while self.used_by is not None and self.used_by is not task:
            self._freed = self._freed or asyncio.Event()
            await self._freed.wait()

    async def take(self, task: "asyncio.Task[object] | None") -> bool:
        """A session serves one task at a time. False if this one has it already, as in a nested block; else `free` has to follow."""
        await self.until_free(task)
        was_free, self.used_by = self.used_by is None, task
        return was_free

    def free(self) -> None:
        if self._freed is not None:
            self._freed.set()
        self.used_by = self._freed = None

    async def prepare(self, ended_by: "asyncio.Task[object] | None") -> None:
        """`ended_by` ends the block. If it has the session still, then in a generator that it has left, or for after its answer."""
        is_taken = (self.used_by is None or self.used_by is not ended_by) and await self.take(asyncio.current_task())
        try:
            if self.status is PartStatus.WORKING:
                self.status = PartStatus.PREPARING
            await self.work.prepare()
        finally:
            if is_taken:
                self.free()


class Participation(ABC):
    """`gid` names the transaction for good."""

    phases = 2
    can_be_decided_here = False
    """By the commit of a local transaction: the log knows nothing of it, and no other process takes part."""
    lock_s: float | None = None
    """How long a row is waited for that another transaction has changed, if not as long as the database says."""

    def __init__(self, log: CoordinatorLog, participants: Participants, gid: str, suffix: str = "") -> None:
        """`suffix`: makes the names of branches differ from those of other processes."""
        self.log = log
        self.participants = participants
        self.gid = gid
        self._status = Status.NEW
        self.outcome = Outcome.UNDECIDED
        self.differences: tuple[str, ...] = ()
        """After the block, one line for each branch that did not follow the decision or is not undone yet."""
        self.until = 0.0
        """The deadline, in the event loop's time."""
        self._wanted: dict[str, ResourceManager] = {}
        """In which there is a branch, or will be."""
        self.local: ResourceManager | None = None
        """That one of them whose own commit is to decide."""
        self.parts: dict[str, Part] = {}
        """Branches that prepare, by the name of the resource."""
        self.branches: dict[str, Branch] = {}
        """Registered here, in order."""
        self.refused: list[str] = []
        """Registered, and did nothing."""
        self.votes: list[str] = []
        """Branches of services called from here that voted yes."""
        self.failure: BaseException | None = None
        self._suffix = suffix
        self._opening = asyncio.Lock()
        """One database after the other, in the order in which the program wants them. Where it is the same in all transactions, no two of
        them wait for a connection that the other has."""
        self._registering = asyncio.Lock()
        self._registering_early: asyncio.Task[None] | None = None
        self.ended_by: asyncio.Task[object] | None = None
        self._at_work: dict[asyncio.Timeout, asyncio.Event] = {}
        """What interrupts each function that runs now, and tells that it has ended."""
        self.working_tasks: list[asyncio.Task[object] | None] = []
        """The tasks that are inside `at_work`."""
        self._last_step = ""
        """Names the step of LAST_STEP_DONE in errors."""
        self._counts: dict[str, int] = {}
        self._deferred: list[tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[object]]]] = []
        """With three phases: what is checked first, and what is run after all checks."""

    def _become(self, status: Status) -> None:
        assert status in TRANSITIONS.get(self._status, ()), f"transaction {self.gid} cannot go from {self._status.name} to {status.name}"
        self._status = status

    def _close(self) -> None:
        """Stops accepting work. An abandonment may follow a prepare, or overtake it in another task."""
        if self._status in OPEN:
            self._become(Status.CLOSED)

    @property
    def is_closed(self) -> bool:
        """True once the block has ended."""
        return self._status >= Status.CLOSED

    @property
    def left(self) -> float:
        """Seconds until the deadline."""
        return max(0.001, self.until - asyncio.get_running_loop().time())

    def inner_response(self) -> PendingResponse | None:
        """Returns where to register a session that the calling task holds across a response, if the end of this block has to end it."""
        return None

    def check_open(self) -> None:
        if self._status is Status.ACTIVE:
            return
        if self.is_closed:
            raise Closed(f"transaction {self.gid} takes no more work: its block has ended")
        if self._status is Status.LAST_STEP_DONE:
            raise BadRequest(
                f"{self._last_step} cannot be taken back, so it has to be the last step: do this before it, or give it a `cancel`"
            )
        raise BadRequest("nothing would commit work on this object; use the one that `async with tx.begin() as transaction` returns")

    def fail(self, error: BaseException) -> None:
        """Whatever becomes of the exception, the transaction is rolled back."""
        self.failure = self.failure or error

    @asynccontextmanager
    async def work_on(self, resource: ResourceManager) -> AsyncIterator[Work]:
        """This transaction's one branch in a resource, begun when it is first wanted."""
        part = await self._part(resource)
        is_taken = await part.take(asyncio.current_task())
        try:
            yield part.work
        except GeneratorExit:  # a generator that was left early has not failed
            raise
        except BaseException as error:
            self.fail(error)
            raise
        finally:
            if is_taken:
                part.free()

    async def idle_work(self, resource: ResourceManager) -> Work:
        """The same branch at a moment when no other task works on it: until the caller next awaits something."""
        part = await self._part(resource)
        if part.used_by is not None:
            await part.until_free(asyncio.current_task())
        return part.work

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """A message that consumers see if the transaction commits, and never otherwise. See `Coordinator.send`."""
        work = await self.idle_work(self.participants.resources[TOPICS])
        assert isinstance(work, MessagesWork), work
        try:
            work.add(topic, body, key=key, id=id)
        except BadRequest as error:
            self.fail(error)
            raise

    def check_together(self, resource: ResourceManager) -> None:
        """BadRequest if this transaction cannot have a branch there beside what it has."""
        local = resource if resource.decides else self.local
        if local is None or resource.name == TOPICS:
            return
        if self._wanted.keys() - {resource.name, TOPICS} or self.branches or not self.can_be_decided_here:
            raise cannot_follow(local.name)

    async def _part(self, resource: ResourceManager) -> Part:
        self.check_open()
        if (part := self.parts.get(resource.name)) is not None:
            return part
        self.check_together(resource)
        self._wanted[resource.name] = resource
        if resource.decides:
            self.local = resource
        self._register_early(resource)
        async with self._opening:
            part = self.parts.get(resource.name)
            if part is None:
                await self.participants.open(resource, self.log.id)
                branch = BranchId(self.log.id, self.gid, resource.name + self._suffix)
                work = await resource.begin(branch, timeout=self.left)
                if self.is_closed:  # meanwhile, in another task, which does not know of this branch
                    await work.abandon()
                    self.check_open()
                part = self.parts[resource.name] = Part(resource, work, branch.branch)
                self._register_early(resource)
            return part

    async def register_action(self, action: str, arguments: bytes, *, resource: str = "") -> BranchId:
        """In the log before it is run: whatever happens now, it is confirmed or taken back."""
        self.check_open()
        count = self._counts[action] = self._counts.get(action, 0) + 1
        branch = Branch(f"{action}.{count}{self._suffix}", Mode.ACTION, resource, action, arguments, worker=self.log.worker)
        await self._register([branch])
        if self.is_closed:
            self.check_open()
        return BranchId(self.log.id, self.gid, branch.id)

    @asynccontextmanager
    async def at_work(self) -> AsyncIterator[None]:
        """Around a function whose effect no database rolls back. It has to end before it is taken back, so the end of a block that fails
        interrupts it where it runs in another task."""
        ended, task = asyncio.Event(), asyncio.current_task()
        try:
            async with asyncio.timeout(None) as interruption:
                self._at_work[interruption] = ended
                self.working_tasks.append(task)
                try:
                    yield
                finally:
                    del self._at_work[interruption]
                    self.working_tasks.remove(task)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError):
                self.fail(error)  # nobody knows how far it came
            elif interruption.expired():
                closed = Closed(f"transaction {self.gid} was rolled back while this ran")
                self.fail(closed)
                raise closed from error
            raise
        finally:
            ended.set()

    def interrupt(self) -> None:
        """Cancels everything that runs inside `at_work`, because the transaction is being rolled back."""
        for interruption in self._at_work:
            if not interruption.expired():
                interruption.reschedule(asyncio.get_running_loop().time())

    def next_branch(self, resource: str) -> BranchId:
        """Names another local transaction in a database whose transactions commit at once."""
        count = self._counts[resource] = self._counts.get(resource, 0) + 1
        return BranchId(self.log.id, self.gid, f"{resource}.{count}{self._suffix}")

    async def lock(self, branch: BranchId, resource: str, keys: Sequence[bytes], *, wait_s: float) -> int:
        """Register the branch with the rows that it has changed; its place among the transaction's branches. Refused if another transaction
        keeps one of them."""
        registered = Branch(branch.branch, Mode.AT, resource, worker=self.log.worker)
        until = asyncio.get_running_loop().time() + (wait_s if self.lock_s is None else self.lock_s)
        while True:
            async with self._registering:
                answer = await self.write_lock(registered, keys)
            if isinstance(answer, int):
                self.branches[registered.id] = registered
                return answer
            await self._wait_for(answer, until)

    async def check_free(self, keys: Sequence[bytes], *, wait_s: float) -> None:
        """Wait until what other transactions have written in these rows is committed. Refused if that takes too long."""
        until = asyncio.get_running_loop().time() + (wait_s if self.lock_s is None else self.lock_s)
        while (taken := await self.log.taken(self.gid, keys, timeout=self.left)) is not None:
            await self._wait_for(taken, until)

    async def _wait_for(self, taken: Taken, until: float) -> None:
        """For the decision of another transaction. One that undoes its work needs the row that this one has: waiting would stop both."""
        left = min(until, self.until) - asyncio.get_running_loop().time()
        if taken.state != State.ACTIVE or left <= 0:
            since_s = max(0, self.log.now_ms() - taken.since_ms) / 1000
            holder = f"transaction {taken.gid}, {HOLDERS[taken.state]}, for {since_s:.1f} s"
            raise Refused(f"{row_named(taken.key)} is locked by {holder}; nothing was changed")
        await self.log.settled(taken.gid, timeout=left)
        await asyncio.sleep(PAUSE_S)

    def did_not_happen(self, branch: str) -> None:
        """A definite no: there is nothing to take back."""
        del self.branches[branch]
        self.refused.append(branch)

    def is_last(self, action: str) -> None:
        self._last_step = action
        if self._status is Status.ACTIVE:  # A step in another task may outlast the block, or a second such step.
            self._become(Status.LAST_STEP_DONE)

    def defer(self, check: Callable[[], Awaitable[None]], run: Callable[[], Awaitable[object]]) -> None:
        """At the end of the block: first all checks, then all that is to be run."""
        self._deferred.append((check, run))

    async def _register(self, branches: list[Branch]) -> None:
        async with self._registering:
            await self.write_branches(branches)
            self.branches.update((branch.id, branch) for branch in branches)

    def _register_early(self, added: ResourceManager) -> None:
        """With its second database a transaction will surely need the log: that takes its entry while the work goes on."""
        if self._registering_early is None and not added.asks_for_decisions and len(self._databases()) > 1:
            self._registering_early = asyncio.create_task(self._register_databases())

    async def _register_databases(self) -> None:
        await self._register([self._branch_in(resource) for resource in self._databases()])

    def _databases(self) -> list[ResourceManager]:
        """Those that the log has to know, and of which it can be told."""
        return [each for each in self._wanted.values() if not each.asks_for_decisions and (each.name in self.parts or not each.has_details)]

    def _branch_in(self, resource: ResourceManager) -> Branch:
        part = self.parts.get(resource.name)
        details = pack(dict(part.work.details)) if part is not None and part.work.details else b""
        return Branch(resource.name + self._suffix, Mode.XA, resource.name, details=details, worker=self.log.worker)

    async def announce(self) -> None:
        """Have the transaction in the log, so that other services can join it. Who joined it found it there."""
        return

    @abstractmethod
    async def write_branches(self, branches: list[Branch]) -> None:
        """Into the log. Closed if the transaction has been decided."""

    @abstractmethod
    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | Taken:
        """Into the log, once; see CoordinatorLog.lock."""

    async def prepare(self) -> None:
        """Every branch votes. The first no is raised."""
        if self._deferred:
            await together([check() for check, _ in self._deferred])
            for _, run in self._deferred:
                await run()
        self._close()
        for ended in list(self._at_work.values()):
            await ended.wait()
        if self.failure is not None:
            raise RolledBack(f"a part of it failed: {described(self.failure)}") from self.failure
        if self._registering_early is not None:
            await self._registering_early
            self._registering_early = None  # its context refers to this transaction: both would be left to the garbage collector
        for branch in list(self.branches.values()):
            if branch.mode == Mode.XA and branch.resource not in self.parts:
                self.did_not_happen(branch.id)  # its database could not be reached, and the program went on without it
        if self.parts:
            if missing := [self._branch_in(part.resource) for part in self.parts.values() if part.id not in self.branches]:
                await self._register(missing)
            await together([part.prepare(self.ended_by) for part in self.parts.values()])

    def leftovers(self) -> list[str]:
        """After a rollback, one line for each branch of this process whose changes were not all undone."""
        return [f"{part.id}: {part.work.leftover}" for part in self.parts.values() if part.work.leftover]

    async def abandon(self) -> None:
        """Interrupt what is at work, and roll back what is not being prepared: that needs no decision."""
        self._close()
        if self._registering_early is not None:
            await cancel_all(self._registering_early)
        self.interrupt()
        for ended in list(self._at_work.values()):
            await ended.wait()
        open_parts = [part for part in self.parts.values() if part.status is not PartStatus.PREPARING]
        await asyncio.gather(*(part.work.abandon() for part in open_parts))
        for part in open_parts:
            if part.id in self.branches:
                self.did_not_happen(part.id)


def cannot_follow(database: str) -> BadRequest:
    """A database that cannot prepare, and something else in one transaction."""
    return BadRequest(
        f'{database} has mode="local": nothing would undo what its session has committed, so beside it a transaction has only messages. '
        f'Use `@{database}.action` with a `cancel`, or mode="at" or "xa"'
    )


def described(error: BaseException) -> str:
    """Some have no text."""
    return str(error) or type(error).__name__
