"""Makes a transaction a structured scope. This module knows nothing of the commit protocol, of databases or of HTTP.

A *child* is work that the end of the transaction waits for: a nested block, a session's block or the call of an action. A *scope* is code
that can fail while the transaction continues: a savepoint, or an attempt of a saga step. Tasks inherit the scope in which they are created.

Invariants:

- Every effect passes through `ScopeTree.admit`, which refuses it if its scope has failed or its transaction accepts no more work.
- The effects of a failed scope are undone in reverse order before any further effect. If one cannot be undone, the transaction fails.
- Nothing is decided or undone while a child runs. At the deadline, the children are cancelled.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import IntEnum, auto
from types import TracebackType
from typing import NamedTuple

from quorate.interruptions import is_interruption
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.transactions.model.errors import Closed, RolledBack, error_text

UNWIND_S = 1.0
"""How long a cancelled block is given to end. A thread or a suspended generator can hold a block without noticing the cancellation."""
DETACH = "Await this work inside the block, or start it in `with detached():` if it is independent of the transaction"

Undo = Callable[[], Awaitable[None]]

enclosing_scopes: ContextVar[tuple[Scope, ...]] = ContextVar("quorate_scopes", default=())
"""The scopes around the calling code, innermost first. Use `set` only, because the synchronous API passes no `reset` on to a thread."""
held_sessions: ContextVar[tuple[OpenSession, ...]] = ContextVar("quorate_sessions", default=())


class Stage(IntEnum):
    """What happens to new work. It follows from the `Status` in life_cycle.py. The last two stages are final."""

    OPEN = auto()
    WAITING = auto()
    """The block has ended without an error. Work is still accepted, because the running children might need it."""
    CLOSED = auto()
    VOTED = auto()
    """Another process will decide the transaction."""
    RELEASED = auto()
    """The transaction has committed, so the tasks that outlive it are independent."""
    REVOKED = auto()
    """The transaction is not known to commit, so the work of the tasks that outlive it is refused."""


@dataclass(slots=True, eq=False)
class Effect:
    """Something that must not commit if one of the scopes around it fails."""

    description: str
    undo: Undo | None = None
    connection: object = None
    """For a write in an open database transaction, the connection whose savepoints can undo it."""
    is_busy: bool = False
    """True while the effect is being made or undone."""
    is_undone: bool = False


class OpenSession(ABC):
    """A session whose writes only its own savepoints can undo."""

    connection: object
    outer_scopes: tuple[Scope, ...]
    """The scopes for which the whole session is one effect, as an AT session is."""
    is_held = False
    has_snapshot = False
    """True once the session's transaction no longer sees the commits of others."""

    @abstractmethod
    def pending(self) -> Mapping[object, object]:
        """Returns a mapping with one key for each change that has not been flushed."""


class Scope:
    """A part of a transaction. Creating it makes it the innermost scope of the calling context, until `end` is called."""

    has_failed = False
    connection: object = None
    """For a savepoint, the connection whose writes it undoes."""
    compensated_action = ""
    """The name of the action that runs in this scope, if only its cancel handler can undo its writes."""
    runs_checks = False
    """True for a nested block with `phases=3`."""
    is_vote = False
    """True for phase one, in which the application's `before_commit` listeners run."""

    def __init__(self, tree: ScopeTree, description: str) -> None:
        self.tree = tree
        self.description = description
        self.effects: list[Effect] | None = []
        """The effects of this scope and of the scopes within it, or None once it has ended."""
        self.pending_before = {session: session.pending() for session in list(tree.sessions)}
        self._task_id = _task_id()
        # A scope stays in the context if another task has ended it, or if it was left open until the end of its transaction.
        outer = [each for each in enclosing_scopes.get() if each.tree.holder and (each.effects is not None or each.has_failed)]
        enclosing_scopes.set((self, *outer))

    @property
    def has_added_work(self) -> bool:
        """True if the scope has done something that is committed only with the transaction."""
        sessions = list(self.tree.sessions)
        return bool(self.effects) or any(each.pending().keys() - self.pending_before.get(each, {}).keys() for each in sessions)

    def end(self, *, has_failed: bool = False) -> None:
        """Ends the scope. This method is idempotent, and any thread can call it."""
        if has_failed and self.effects is not None:
            for session in list(self.tree.sessions):
                if session in held_sessions.get() or not session.is_held:  # Otherwise, the changes are another task's.
                    self.tree.record_write(session, session.pending())
            # Another task, as that of `asyncio.shield`, cannot remove the scope from its creator's context, where work must continue.
            self.has_failed = self._task_id == _task_id()
            self.tree.discard(self, self.effects)
        self.effects = None
        enclosing_scopes.set(tuple([each for each in enclosing_scopes.get() if each is not self]))


def _task_id() -> int:
    return id(running_loop() and asyncio.current_task())


class Savepoint(NamedTuple):
    name: str
    scope: Scope
    effect_index: int | None = None
    """If the savepoint shares the scope of an earlier one, the position of its first effect in that scope."""


class Child:
    """An `async with` block that the end of the transaction waits for. It raises Closed if another task has rolled the transaction back.

    A child with an `effect` changes something that no database rolls back, so it is awaited even after it has been cancelled.
    """

    _is_cancelled = False

    def __init__(self, tree: ScopeTree, effect: Effect | None = None) -> None:
        self._tree = tree
        self.effect = effect
        task = self.task = asyncio.current_task()
        self._cancelling_before = task.cancelling() if task else 0

    async def __aenter__(self) -> None:
        if self._tree.discarded:
            await self._tree.undo_discarded()
        self._tree.admit(self.effect)
        self.start()

    def start(self) -> None:
        self._tree.children[self] = None
        if self.effect is not None:
            self.effect.is_busy = True

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        is_futile = self._tree.stage is Stage.REVOKED and self.task is not self._tree.holder
        self.end(error)
        if is_futile and error is None:
            raise self._rolled_back()

    def end(self, error: BaseException | None) -> None:
        task, self.task = self.task, None
        if self.effect is not None:
            self.effect.is_busy = False
            if isinstance(error, asyncio.CancelledError):
                self._tree.fail(error)  # It is unknown how much of the work was done.
        self._tree.on_child_ended(self)
        if (
            self._is_cancelled
            and task is not None
            and task.uncancel() <= self._cancelling_before
            and isinstance(error, asyncio.CancelledError)
        ):
            raise self._rolled_back() from error

    def _rolled_back(self) -> Closed:
        return Closed(f"transaction {self._tree.gid} was rolled back while this operation was running")

    def cancel(self) -> None:
        if self.task is not None and not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()


class ScopeTree:
    """The scopes and the running children of one transaction in this process."""

    stage = Stage.OPEN
    is_joined = False
    gid = ""
    until = 0.0
    failure: BaseException | None = None
    holder: asyncio.Task[object] | None = None
    """The task that is inside the transaction's block, or None once the transaction has ended."""
    _changed: asyncio.Event | None = None

    def __init__(self) -> None:
        self.children: dict[Child, None] = {}
        self.discarded: dict[Effect, str] = {}
        """The effects that are waiting to be undone, each with the description of its failed scope."""
        self.sessions: dict[OpenSession, None] = {}
        self.savepoints: dict[object, list[Savepoint]] = {}
        """The savepoints that statements have set, by connection."""
        self._stranded: dict[Effect, str] = {}
        """The writes of failed scopes that an enclosing savepoint can still undo."""

    def hold(self, gid: str, until: float = 0.0) -> None:
        """Notes that the calling task has entered the transaction's block."""
        self.gid = gid
        self.until = until
        self.holder = asyncio.current_task()

    def release(self) -> None:
        self.holder = None  # The task's context refers to the transaction, which would create a reference cycle.

    def mark_joined(self) -> None:
        self.is_joined = True

    def enclosing(self) -> Iterator[Scope]:
        """Yields this transaction's scopes around the calling code, innermost first."""
        return (scope for scope in enclosing_scopes.get() if scope.tree is self)

    @property
    def failed_scope(self) -> Scope | None:
        """The failed scope that the calling task has outlived, if there is one."""
        return next((scope for scope in self.enclosing() if scope.has_failed), None)

    @property
    def is_in_vote(self) -> bool:
        """True if the calling code runs as a part of phase one, so that it cannot wait for the decision."""
        return any(scope.is_vote and scope.effects is not None for scope in self.enclosing())

    # Effects

    def admit(self, effect: Effect | None = None) -> None:
        """Raises Closed unless the calling code may add work to the transaction. Otherwise, records the effect in the enclosing scopes."""
        if self.stage is not Stage.OPEN and (self.stage is not Stage.WAITING or self.failure is not None):
            reason = "its `async with` block has ended" + " without a confirmed commit" * (self.stage is Stage.REVOKED)
            raise Closed(f"transaction {self.gid} accepts no more work because {reason}. {DETACH}")
        if enclosing_scopes.get():
            if (scope := self.failed_scope) is not None:
                raise Closed(f"this work belongs to {scope.description} in transaction {self.gid}, which has failed. {DETACH}")
            if effect is not None:
                self.record(effect)

    def record_write(self, session: OpenSession, pending: Mapping[object, object] | None = None) -> None:
        """Records a statement that writes. With `pending`, records unflushed changes instead, in the scopes that began without them."""
        scopes = [scope for scope in self.enclosing() if scope not in session.outer_scopes]
        if pending is not None:
            scopes = [scope for scope in scopes if not pending.keys() <= scope.pending_before.get(session, {}).keys()]
        self.record(Effect("a write in an open session", connection=session.connection), scopes)

    def record(self, effect: Effect, scopes: list[Scope] | None = None) -> None:
        """Records an effect that has been admitted, by default in all enclosing scopes."""
        for scope in self.enclosing() if scopes is None else scopes:
            if scope.has_failed:
                self.discard(scope, [effect])
            elif (effects := scope.effects) is not None:
                effects.append(effect)

    def append[T](self, pending: list[T], item: T, description: str) -> None:
        """Adds work to a list, from which it is removed if its scope fails."""

        async def remove() -> None:
            pending.remove(item)

        pending.append(item)
        self.record(Effect(description, remove))

    def discard(self, scope: Scope, effects: list[Effect]) -> None:
        """Arranges for the effects of a failed scope to be undone."""
        for effect in effects:
            if effect.is_undone:
                continue
            if effect.undo is not None:
                self.discarded.pop(effect, None)  # An inner scope's effect takes its place among those of the outer scope.
                self.discarded[effect] = scope.description
            elif effect.connection is None:
                self._fail_to_undo(effect, scope.description)
            elif effect.connection is scope.connection:
                effect.is_undone = True
                self._stranded.pop(effect, None)
            else:
                self._stranded[effect] = scope.description

    async def undo_discarded(self) -> None:
        """Undoes the effects of the failed scopes. Once the transaction has failed, they are left to its rollback."""
        while self.discarded and self.failure is None and self.stage < Stage.CLOSED and self.failed_scope is None:
            effect, scope = next(reversed(self.discarded.items()))
            if effect.is_busy:
                await self._next_change()
                continue
            assert effect.undo is not None, effect
            (undoing := Child(self, effect)).start()
            try:
                await effect.undo()
            except BaseException as error:
                self._fail_to_undo(effect, scope, f" ({error_text(error)})")
                undoing.end(error)
                if not isinstance(error, Exception) or is_interruption(error):
                    raise
            else:
                effect.is_undone = True
                self.discarded.pop(effect, None)
                undoing.end(None)

    def fail_if_stranded(self) -> None:
        if self._stranded:
            self._fail_to_undo(*self._stranded.popitem())

    def check_intact(self) -> None:
        """Raises RolledBack if the transaction has failed, or if an effect of a failed scope is still in place."""
        if self._stranded or self.discarded:
            self._fail_to_undo(*(self._stranded | self.discarded).popitem())
        if self.failure is not None:
            raise RolledBack(f"one of its operations failed: {error_text(self.failure)}") from self.failure

    def _fail_to_undo(self, effect: Effect, scope: str, cause: str = "") -> None:
        self.fail(RolledBack(f"{scope} failed after {effect.description}, which could not be undone separately{cause}"))

    def fail(self, error: BaseException) -> None:
        self.failure = self.failure or error

    # Children

    @property
    def working_tasks(self) -> list[asyncio.Task[object] | None]:
        """The tasks that are running an action or an AT session."""
        return [child.task for child in self.children if child.effect is not None]

    def cancel_actions(self) -> None:
        for child in self.children:
            if child.effect is not None:
                child.cancel()

    def on_child_ended(self, child: Child) -> None:
        del self.children[child]
        self.notify()

    async def wait_for_children(self, ended_by: object = None) -> None:
        """Waits until no child is running and no effect is left to undo. At the deadline, fails the transaction and cancels the children.

        The blocks of the holder, of the task `ended_by` and of finished tasks are not awaited. They are suspended, as in a generator.
        """

        def running() -> list[Child]:
            suspended = (self.holder, ended_by)
            return [each for each in self.children if each.effect or (each.task and each.task not in suspended and not each.task.done())]

        try:
            async with asyncio.timeout_at(self.until):
                await self.undo_discarded()
                if self.stage is Stage.REVOKED:
                    await self.wait_until(lambda: not running(), UNWIND_S)
                    if names := [each.task.get_name() for each in running() if each.task]:
                        application_logger().warning("a rollback waits for these tasks until its deadline", gid=self.gid, tasks=names)
                while running():
                    await self._next_change()
                    await self.undo_discarded()
        except TimeoutError:
            self.fail(RolledBack("timed out while waiting for an operation in another task"))
            for child in running():
                child.cancel()
            await self.wait_until(lambda: not running(), UNWIND_S)
            await self.wait_until(lambda: not self.working_tasks)

    # Stages

    def advance(self, stage: Stage) -> None:
        if self.stage < min(stage, Stage.RELEASED):
            self.stage = stage
            self.notify()

    def notify(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def _next_change(self) -> None:
        self._changed = self._changed or asyncio.Event()
        await self._changed.wait()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Waits for a condition on the stage, the children or the holder, or until the timeout has expired."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._next_change()
