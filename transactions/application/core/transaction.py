"""The `async with` block of a transaction that this process begins: nesting, the deadline, and how the block ends. See protocol.py.

Invariant: a nested block is a child of the outer transaction, and its failure fails that transaction.
"""

import asyncio
from types import TracebackType
from typing import cast

from quorate import isolation, tracing
from quorate.enclosing import admit_write, must_be_awaited
from quorate.errors import BadRequest, QuorateError, add_note
from quorate.loops import running_loop
from quorate.tasks import run_to_completion
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.calls import invite, require_yes_vote
from quorate.transactions.application.core.context import TransactionContext
from quorate.transactions.application.core.current import current, decided_owner
from quorate.transactions.application.core.events import Observer
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.life_cycle import LifeCycle, Status
from quorate.transactions.application.core.listeners import call_listeners
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.protocol import CommitProtocol
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.application.core.responses import TransactionBlock, check_ends_in_time, is_ending
from quorate.transactions.application.core.scopes import Child, Scope
from quorate.transactions.application.topics.topics import ORDINALS
from quorate.transactions.model.errors import Outcome, RolledBack, error_text
from quorate.transactions.model.log import CoordinatorLog


class _Default(float):
    """A number that the caller has not chosen."""


TIMEOUT_S = _Default(30.0)
"""The default timeout of a transaction. A nested block with this default has the deadline of the outer block."""


class Transaction(TransactionContext):
    """A global transaction that this process began. Create it with `Coordinator.begin`.

    The transaction commits at the end of the `async with` block. An exception in the block rolls the transaction back and then propagates.

    Attributes:
        gid: The id of the transaction, which is assigned when the `async with` block is entered.
        outcome: The `Outcome`, which is `UNDECIDED` until the block has ended.
        differences: After the block has ended, one line for each branch that did not follow the decision or has not been undone yet.

    Raises:
        Closed: On entry, in a task that was created in a transaction that has been rolled back. See `detached`.
        DuplicateTransaction: On entry, if another transaction has the idempotency key.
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

    _checking: Scope | None = None

    def __init__(
        self,
        log: CoordinatorLog,
        participants: Participants,
        *,
        timeout: float,
        phases: int | None,
        label: str = "",
        idempotency_key: str = "",
        observer: Observer | None = None,
    ) -> None:
        super().__init__(Branches(Registrar(LifeCycle(log, ""), participants, phases or 2, label, idempotency_key), observer=observer))
        self._protocol = CommitProtocol(self._branches)
        self._given_phases = phases
        self._timeout = timeout
        self._timer: asyncio.Timeout
        self._block: TransactionBlock

    def __repr__(self) -> str:
        return f"<Transaction {self.gid} {self._life.outcome.value}>"

    async def __aenter__(self) -> Transaction:
        check_ends_in_time()
        life, self._outer = self._life, current.get()
        outer = self._outer and await decided_owner(life.log)
        if life.status is not Status.NEW:
            raise BadRequest(f"transaction {life.gid} can be entered only once; call `begin()` again for a new transaction")
        if self._outer is not None and self._outer.life.log is not life.log:
            await admit_write("the transaction of another Coordinator", "use the Coordinator of that transaction")
        if outer is not None and isinstance(self._timeout, _Default):
            self._timeout = _Default(outer.life.left)
        life.set_timeout(self._timeout)
        await (self._begin() if outer is None else self._nest_in(outer.join().registrar))
        self._timer = asyncio.timeout_at(life.until)
        await self._timer.__aenter__()
        self._block = TransactionBlock(self._end_before_response, is_outermost=outer is None)
        # A JoinedTransaction also has `gid`, `send`, `outcome` and `differences`.
        return cast(Transaction, (outer and outer.participants.transactions.block_of(outer.life)) or self)

    async def _begin(self) -> None:
        life, registrar = self._life, self._registrar
        life.begin()
        registrar.participants.transactions.add(life, self)
        life.become(Status.ACTIVE)
        if isolation.on_begin is not None:
            isolation.on_begin(self)
        life.trace(tracing.span("transaction", {"quorate.transaction.id": life.gid, "quorate.transaction.label": registrar.label}))
        try:
            if registrar.idempotency_key:
                await self._protocol.take_idempotency_key()
        except BaseException:
            registrar.participants.transactions.remove(life)
            raise
        life.number(next(ORDINALS))
        current.set(self._host)
        life.span.activate()
        life.log.group_commit.open_count += 1
        life.log.remember(life.gid, Outcome.UNDECIDED)

    async def _nest_in(self, outer: Registrar) -> None:
        """Makes the block a child of the outer transaction. An option that would change its meaning there is refused."""
        self._life.nest_in(outer.life)
        outer.life.scopes.admit()
        if self._registrar.idempotency_key:
            raise BadRequest(f"a nested block joins transaction {self.gid}, so only the outermost `begin` can have an idempotency key")
        if self._branches.observer is not None:
            raise BadRequest(f"a nested block joins transaction {self.gid} and has no events; pass `on_event` to the outermost `begin`")
        if (self._given_phases, outer.phases) == (2, 3):
            raise BadRequest(
                f"a nested block with phases=2 cannot join transaction {self.gid}, whose phases=3 would defer its database actions and "
                "discard their results; use phases=2 in the outermost `begin`, and phases=3 in a nested one"
            )
        self._child = Child(outer.life.scopes)
        await self._child.__aenter__()
        self._life.become(Status.NESTED)
        if self._registrar.phases == 3:
            self._checking = Scope(outer.life.scopes, "a nested block")
            self._checking.runs_checks = True

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if kind is GeneratorExit and running_loop() is None:
            return  # The event loop was closed without cancelling this task, so nothing can be awaited.
        try:
            if self._block.take() is None:  # The block was already ended when the response started.
                if error is not None and self._life.status is not Status.NESTED and self._note not in getattr(error, "__notes__", ()):
                    add_note(error, self._note)
                return
            if error is not None and (self._life.scopes.holder is not asyncio.current_task() or current.get() is not self._host):
                self._life.mark_stale()
            await self._leave(kind, error, trace)
        finally:
            if self._life.outcome is not Outcome.COMMITTED:
                self._block.on_failed()
            self._life.span.deactivate()
            if current.get() is self._host:  # A generator may be closed in another context.
                current.set(self._outer)

    @must_be_awaited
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
        await self._outermost.join().send(topic, body, key=key, id=id)

    async def invite(self) -> str:
        """Writes the transaction to the coordinator's log, so that a service can join it over a protocol that has no middleware.

        Call this method once for each request, and pass the service's vote to `record_vote`.

        Returns:
            The header that the service passes to `Coordinator.join`.

        Raises:
            BadRequest: If the transaction has a session with `mode="local"`.
            Closed: If the transaction's block has ended.
        """
        return await invite(self._outermost)

    def record_vote(self, header: str | None, *, service: str) -> tuple[str, ...]:
        """Records the vote of an invited service. Without its vote, a transaction in which that service has done work rolls back.

        Args:
            header: The result of the service's `JoinedTransaction.vote`, or None if its response has no vote.
            service: The name of the service, for error messages.

        Returns:
            The ids of the branches that the service has prepared.

        Raises:
            NotJoined: If `header` is not a vote in this transaction. The transaction then rolls back.
            Closed: If the service voted no. The transaction then rolls back.
        """
        return require_yes_vote(self._outermost, header, service)

    @property
    def _outermost(self) -> ActionHost:
        return self._outer if self._outer is not None and self._life.status is Status.NESTED else self._host

    async def _end_before_response(self, error: BaseException | None) -> None:
        """Exits the transaction block before the HTTP response starts, on behalf of the task that entered the block."""
        if self._life.status is not Status.NESTED:
            current.set(self._host)  # Deferred three-phase actions look up the current transaction. The caller's context is a copy.
        await self._leave(None if error is None else type(error), error, None)

    async def _leave(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._life.status is Status.NESTED:
            await self._end_nested_block(kind, error, trace)
            return
        try:
            await self._end_block(kind, error, trace)
        except BaseException as raised:
            self._end_span(raised)
            raise
        else:
            self._end_span(error)
        finally:
            self._registrar.participants.transactions.remove(self._life)
            while self._life.after_commit and self._life.outcome is Outcome.COMMITTED:
                await self._life.after_commit.pop()()
            if kind is not GeneratorExit and (self._life.commit_listeners or self._life.rollback_listeners):
                await call_listeners(self._life)

    def _end_span(self, error: BaseException | None) -> None:
        self._life.span.set("quorate.transaction.outcome", self._life.outcome.value)
        self._life.span.end(error)

    async def _end_nested_block(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._outer is not None, self
        try:
            await self._timer.__aexit__(kind, error, trace)  # This never blocks.
        except TimeoutError:
            cause, error = error, RolledBack(f"transaction {self.gid} timed out after {self._timeout:g} s and will be rolled back")
            raise error from cause
        finally:
            if error is not None:
                self._outer.life.fail(error)
            if self._checking is not None:
                self._checking.end()
            await self._child.__aexit__(kind, error, trace)

    async def _end_block(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is not None:
            self._life.abort()
        try:
            await self._timer.__aexit__(kind, error, trace)  # This never blocks.
        except TimeoutError:
            timeout_text = f"timed out after {self._timeout:g} s"
            await run_to_completion(self._conclude(timeout_text))
            raise self._protocol.rollback_error(timeout_text) from error
        else:
            if kind is GeneratorExit:  # A generator is being closed or a task was destroyed, and neither can await.
                self._life.log.spawn(self._conclude("its generator was closed"))
            else:
                await self._end(error)
        finally:
            self._life.abort()
            self._life.log.group_commit.open_count -= 1
            self._block.on_ended()

    async def _conclude(self, reason: str) -> None:
        """Commits the transaction, or rolls it back if there is a reason."""
        is_ending.set(True)  # This method runs in its own task, so the setting lasts until the transaction has ended.
        try:
            await (self._protocol.roll_back(reason) if reason else self._protocol.commit())
        finally:
            await self._branches.release_locks(is_finished=self._protocol.is_finished)

    async def _end(self, error: BaseException | None) -> None:
        self._life.end_block()
        try:
            await run_to_completion(self._conclude("" if error is None else f"{type(error).__name__}: {error_text(error)}"))
        except asyncio.CancelledError as cancellation:
            add_note(cancellation, self._note)
            raise
        except QuorateError:
            if self._protocol.interruption is None:
                raise
        finally:
            if error is not None:
                add_note(error, self._note)
        if self._protocol.interruption is not None:
            add_note(self._protocol.interruption, self._note)
            raise self._protocol.interruption
        if self._branches.flush_error is not None and self._branches.flush_error is error:
            raise self._protocol.rollback_error(error_text(self._branches.flush_error)) from error

    @property
    def _note(self) -> str:
        return f"transaction {self.gid}: {self._life.outcome.value}"
