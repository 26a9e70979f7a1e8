"""The life cycle of a transaction in one process. scopes.py decides, from its `Stage`, which work the transaction accepts.

Invariant: only `LifeCycle` changes the status and the outcome, and the status alone determines the stage.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from enum import IntEnum, auto

from quorate import isolation, tracing
from quorate.backoff import Backoff
from quorate.errors import BadRequest, QuorateError
from quorate.transactions.application.core.scopes import ScopeTree, Stage
from quorate.transactions.application.core.unawaited import UnawaitedCalls
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.verdicts import Verdict

FINISH_BACKOFF_S = Backoff(0.005, 0.1)
"""The delays between the queries for branches that other processes finish. Each delay can keep the next holder of a lock waiting."""


class Status(IntEnum):
    """The status of a transaction in this process. It only advances, in the order in which the members are listed."""

    NEW = auto()
    NESTED = auto()
    """The block is nested in another one, which gets all of its work."""
    ACTIVE = auto()
    """The block is running. A failure does not change the status, but causes a rollback when the block ends."""
    ABORTED = auto()
    """The block has raised an exception, or the coordinator has rolled the transaction back while the block was running."""
    WAITING = auto()
    """The block has ended without an error, and its children are awaited."""
    PREPARING = auto()
    VOTED = auto()
    """This service has joined the transaction and voted yes. The coordinator will have its branches finished."""
    DECIDING = auto()
    """Every branch has voted yes, and the commit has been requested."""
    ABANDONED = auto()
    """The transaction will not commit. In a service that has joined it, this status is final."""
    IN_DOUBT = auto()
    """The decision is unknown, so this process must neither commit nor roll back."""
    COMMITTING = auto()
    ROLLING_BACK = auto()
    COMMITTED = auto()
    ROLLED_BACK = auto()
    """Like `COMMITTED`, this status means that the process has finished all the branches that it was able to finish."""


TRANSITIONS: dict[Status, tuple[Stage, tuple[Status, ...]]] = {
    Status.NEW: (Stage.OPEN, (Status.ACTIVE, Status.NESTED)),
    Status.NESTED: (Stage.OPEN, ()),
    Status.ACTIVE: (Stage.OPEN, (Status.WAITING, Status.ABORTED, Status.ABANDONED, Status.COMMITTED)),  # The last is for a durable run.
    Status.ABORTED: (Stage.REVOKED, (Status.ABANDONED,)),
    Status.WAITING: (Stage.WAITING, (Status.PREPARING, Status.ABANDONED)),
    Status.PREPARING: (Stage.CLOSED, (Status.DECIDING, Status.VOTED, Status.ABANDONED, Status.COMMITTED)),  # The last if it is empty.
    Status.VOTED: (Stage.VOTED, (Status.COMMITTED, Status.ABANDONED)),
    Status.DECIDING: (Stage.CLOSED, (Status.COMMITTING, Status.ROLLING_BACK, Status.ABANDONED, Status.IN_DOUBT)),
    Status.ABANDONED: (Stage.REVOKED, (Status.ROLLING_BACK,)),
    Status.IN_DOUBT: (Stage.REVOKED, ()),
    Status.COMMITTING: (Stage.RELEASED, (Status.COMMITTED,)),
    Status.ROLLING_BACK: (Stage.REVOKED, (Status.ROLLED_BACK,)),
    Status.COMMITTED: (Stage.RELEASED, ()),
    Status.ROLLED_BACK: (Stage.REVOKED, ()),
}
"""For each status, its stage and the statuses that may follow it."""


class LifeCycle:
    """The status, the deadline and the outcome of one transaction in this process."""

    status = Status.NEW
    outcome = Outcome.UNDECIDED
    differences: tuple[str, ...] = ()
    span = tracing.NO_SPAN
    until = 0.0
    """The deadline, on the event loop's clock."""
    ended_by: asyncio.Task[object] | None = None
    last_step = ""
    """The description of a saga step without a compensation that has run. No further work is accepted after it."""
    running_step_count = 0
    is_stale = False
    """True if the block was left from another context, as a discarded generator is. Its holder then keeps it as the current transaction."""
    call_ids: tuple[str, ...] = ()
    """The ids of the revocable calls through which this process has joined the transaction. See calls.py."""
    ordinal = 0
    """The transaction's number from `ORDINALS`, or 0 if this process has not begun it and therefore never calls `after_commit`."""

    def __init__(self, log: CoordinatorLog, gid: str) -> None:
        self.log = log
        self.gid = gid
        self.scopes = ScopeTree()
        self.calls = UnawaitedCalls()
        self.commit_listeners: list[Callable[[], Awaitable[object]]] = []
        self.rollback_listeners: list[Callable[[], Awaitable[object]]] = []
        self.after_commit: list[Callable[[], Awaitable[None]]] = []
        """The acknowledgements of messages that take effect if the transaction commits."""

    def become(self, status: Status) -> None:
        assert status in TRANSITIONS[self.status][1], f"transaction {self.gid} cannot go from {self.status.name} to {status.name}"
        self.status = status
        self.scopes.advance(TRANSITIONS[status][0])
        if isolation.on_transition is not None:
            isolation.on_transition(self, status)

    def advance(self, status: Status) -> None:
        """Works like `become`, but does nothing if another task has already taken the transaction elsewhere."""
        if status in TRANSITIONS[self.status][1]:
            self.become(status)

    def set_timeout(self, timeout_s: float) -> None:
        self.until = asyncio.get_running_loop().time() + timeout_s

    def begin(self) -> None:
        """Names a transaction that this process begins."""
        self.gid = self.log.new_gid()

    def number(self, ordinal: int) -> None:
        self.ordinal = ordinal

    def nest_in(self, outer: LifeCycle) -> None:
        self.gid = outer.gid

    def trace(self, span: tracing.Span) -> None:
        self.span = span

    def end_block(self) -> None:
        """Notes that the calling task ends the transaction, and therefore must not be awaited as a child."""
        self.ended_by = asyncio.current_task()

    def mark_stale(self) -> None:
        self.is_stale = True

    def count_running_steps(self, change: int) -> None:
        self.running_step_count += change

    def decide(self, *, commit: bool) -> None:
        """Begins phase two."""
        self.become(Status.COMMITTING if commit else Status.ROLLING_BACK)
        self.outcome = Outcome.COMMITTED if commit else Outcome.ROLLING_BACK

    def finish(self, verdict: Verdict, *, commit: bool) -> None:
        """Ends phase two with what has become of the branches."""
        self.outcome, self.differences = verdict
        self.become(Status.COMMITTED if commit else Status.ROLLED_BACK)

    def simulate_crash(self, outcome: Outcome) -> None:
        """Leaves the transaction as a crash of the process would, for `quorate.testing`. `outcome` is what is known about it."""
        self.status = Status.IN_DOUBT
        self.outcome = outcome
        self.scopes.advance(Stage.REVOKED)

    def learn(self, outcome: Outcome) -> None:
        """Records what is known about the outcome outside phase two."""
        self.outcome = outcome

    def take_listeners(self) -> list[Callable[[], Awaitable[object]]]:
        """Removes all listeners, and returns those of the decision. If it is in doubt, there are none."""
        on_commit, on_rollback = self.commit_listeners, self.rollback_listeners
        self.commit_listeners, self.rollback_listeners = [], []
        return {Status.COMMITTED: on_commit, Status.ROLLED_BACK: on_rollback, Status.ABANDONED: on_rollback}.get(self.status, [])

    def abort(self) -> None:
        """Refuses further work, unless the transaction has committed."""
        self.advance(Status.ABANDONED if self.is_closed else Status.ABORTED)

    def fail(self, error: BaseException) -> None:
        """Marks the transaction as failed, so that it rolls back even if the application catches the exception."""
        self.scopes.fail(error)

    @property
    def is_closed(self) -> bool:
        """True once the transaction's block has ended."""
        return self.status >= Status.WAITING

    @property
    def left(self) -> float:
        """The number of seconds until the deadline."""
        return max(0.001, self.until - asyncio.get_running_loop().time())

    @property
    def owns_caller(self) -> bool:
        """False if the calling task has outlived a commit, so that its work is independent."""
        return not self.is_stale and (self.scopes.stage is not Stage.RELEASED or self.scopes.failed_scope is not None)

    @property
    def is_being_decided(self) -> bool:
        """True if the calling task has outlived the block, and must wait for the decision to learn whether its work is independent."""
        return Stage.CLOSED <= self.scopes.stage < Stage.RELEASED and not (self.scopes.is_in_vote or self.scopes.failed_scope)

    def check_open(self) -> None:
        self.scopes.admit()
        try:
            self.calls.check_none_dropped()
        except BadRequest as error:
            self.fail(error)
            raise
        if self.last_step:
            raise BadRequest(
                f"no work can follow {self.last_step}: it has no compensation, so it must be the last step; do this work "
                "earlier, or declare a `cancel` handler for that step"
            )
        if self.status < Status.ACTIVE:
            raise BadRequest(
                "this Transaction object is not active, so its work would never be committed; use the object that `async with "
                "coordinator.begin() as tx` binds to `tx`"
            )

    def mark_last_step(self, action: str) -> None:
        self.last_step = action

    def acknowledge_on_commit(self, acknowledge: Callable[[], Awaitable[None]]) -> None:
        if self.scopes.failed_scope is None:
            self.scopes.append(self.after_commit, acknowledge, "an acknowledgement")

    async def wait_for_decision(self) -> None:
        """Waits until the transaction has released or revoked the tasks that outlive its block, unless that is impossible."""
        await self.scopes.wait_until(lambda: self.scopes.stage > Stage.CLOSED)

    async def wait_for_branches(self, ids: Collection[str], is_needed: Callable[[], bool]) -> bool:
        """Waits until some process has finished the branches. Returns False as soon as the wait is no longer needed."""
        pause_s = FINISH_BACKOFF_S.first
        while is_needed():
            await asyncio.sleep(pause_s)
            pause_s = FINISH_BACKOFF_S.after(pause_s)
            with suppress(QuorateError):
                record = await self.log.show(self.gid)
                if record is None or not any(branch.id in ids for branch in record.open_branches):
                    return True
        return False

    def work_span(self, operation: str, target: str, mode: str = "") -> tracing.Span:
        """Starts the span of an action or a session under the current span, which can be the application's."""
        return tracing.span(f"{operation} {target}", {"quorate.transaction.id": self.gid, "quorate.branch.mode": mode})
