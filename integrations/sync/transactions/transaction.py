"""Transaction blocks that a thread holds.

Invariants:

- All of a thread's transactional calls run in one task, as the statements of one coroutine would.
- A thread cannot be interrupted at the deadline. Its database locks are still released on time, and its next call raises RolledBack.
- A forked child is not part of its parent's transaction, and cannot end it.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from types import TracebackType
from typing import Self, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

from quorate.errors import BadRequest, Unavailable
from quorate.forks import after_fork
from quorate.sync.bridge.calls import Block, separate_channel, shared_channel
from quorate.sync.bridge.statements import GuardedBlock
from quorate.sync.bridge.wrappers import Attribute, Handle, documented_like
from quorate.transactions.application.core import joining, transaction
from quorate.transactions.application.core.context import TransactionContext
from quorate.transactions.application.core.current import current, detached as hiding_transaction, open_transaction
from quorate.transactions.application.core.fastapi_dependencies import refuse_threaded_dependency
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.sagas.execution import Execution
from quorate.transactions.application.sagas.journal import Suspended
from quorate.transactions.model.errors import Outcome, RolledBack

after_fork(lambda: current.set(None))


def interrupted() -> BaseException:
    """Returns the error that a thread gets where a coroutine would have been cancelled."""
    if (context := open_transaction()) is None:
        return Unavailable("the operation timed out, or it was cancelled because its Coordinator was closed")
    if isinstance(context, Execution):
        return Suspended()
    return RolledBack(f"transaction {context.life.gid} has timed out or was interrupted, and will be rolled back")


def in_transaction[T](work: Callable[[], Awaitable[T]]) -> T:
    """Runs a coroutine function as a statement of the calling thread's transaction, if the thread has one."""
    return shared_channel().run(work, cancelled=interrupted)


def transaction_block() -> Block:
    """Returns a block that is entered in the task of the calling thread's transaction."""
    return Block(shared_channel(), cancelled=interrupted)


@contextmanager
def detached() -> Iterator[None]:
    """Runs the body of a `with` block as if there were no current transaction. The transaction's timeout does not apply to it.

    Detached work **remains if the transaction is rolled back**. A `begin` block in it is a separate transaction.
    """
    with hiding_transaction(), separate_channel():
        yield


class ThreadState:
    """What the sessions of one transaction have in common. It is used only on the loop."""

    def __init__(self) -> None:
        self.flushing = asyncio.Lock()
        """Makes the sessions flush one at a time. Each flush then finds the committing thread free, and runs its listeners there."""
        self.unlockers: list[Callable[[], Coroutine[object, object, None]]] = []
        """The functions that release the database locks of each session at the deadline."""


_states: WeakKeyDictionary[LifeCycle, ThreadState] = WeakKeyDictionary()
_entered: WeakValueDictionary[int, Transaction | JoinedTransaction] = WeakValueDictionary()
"""The wrappers by the `id` of their asyncio objects, so that a nested block can return the wrapper of the outer transaction."""


def state_of(life: LifeCycle) -> ThreadState:
    return _states.get(life) or _states.setdefault(life, ThreadState())


class _WithDeadline(AbstractAsyncContextManager[TransactionContext]):
    """Enters a transaction, and releases its database locks if the block is still open at the deadline."""

    def __init__(self, inner: transaction.Transaction | joining.JoinedTransaction) -> None:
        self._inner = inner

    async def __aenter__(self) -> TransactionContext:
        context = await self._inner.__aenter__()
        self._timer = asyncio.get_running_loop().call_at(self._inner._life.until, self._on_deadline, context)
        return context

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._timer.cancel()
        await self._inner.__aexit__(kind, error, trace)

    @staticmethod
    def _on_deadline(context: TransactionContext) -> None:
        if not context._life.is_closed:
            for unlock in state_of(context._life).unlockers:
                context._life.log.spawn(unlock())


class _TransactionBlock[C: (transaction.Transaction, joining.JoinedTransaction)](Handle[C], GuardedBlock):
    """The base class of the transactions that this process has begun or joined."""

    gid = Attribute[str]("The id of the global transaction.")
    outcome = Attribute[Outcome]("The `Outcome`, which is `UNDECIDED` until the block has ended.")
    differences = Attribute[tuple[str, ...]]("One line for each branch that did not follow the decision or has not been undone yet.")

    def __enter__(self) -> Self:
        block = transaction_block()
        self._block = self._block or block  # A second entry is refused, and must not disturb the first.
        try:
            context = block.enter(_WithDeadline(self._inner))
            return cast(Self, _entered.setdefault(id(context), cast("Transaction", self)))
        except BaseException:
            if self._block is block:  # An ExitStack calls this method without a `with` statement.
                self._clean_up()
            raise

    def _leave(self, block: Block, error: BaseException | None) -> None:
        if error is not None and current.get() is not self._object._host:
            self._object._life.mark_stale()
        block.exit(error, on_interrupt=self._object._life.fail)  # An interrupted commit rolls back unless it has been decided.
        if block.is_inherited and error is None:
            raise self._inherited_error()

    def _clean_up(self) -> None:
        super()._clean_up()
        # The thread's context variables do not change if its generator was closed, or if it stopped waiting for the end of the block.
        self._object._life.span.deactivate()
        if current.get() is self._object._host:
            current.set(self._object._outer)

    def _inherited_error(self) -> Exception:
        return BadRequest(f"transaction {self.gid} began before fork() and belongs to the parent process; begin another one")

    @documented_like(transaction.Transaction.send)
    def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        in_transaction(partial(self._inner.send, topic, body, key=key, id=id))

    @documented_like(transaction.Transaction.invite)
    def invite(self) -> str:
        return in_transaction(self._inner.invite)

    @documented_like(transaction.Transaction.record_vote)
    def record_vote(self, header: str | None, *, service: str) -> tuple[str, ...]:
        return self._inner.record_vote(header, service=service)


class Transaction(_TransactionBlock[transaction.Transaction]):
    """A global transaction that this process began. Create it with `Coordinator.begin`. See `quorate.transactions.Transaction`.

    The transaction commits at the end of the `with` block. An exception in the block, including `KeyboardInterrupt` and the time limit of a
    task queue, rolls the transaction back and then propagates. After the timeout, the block's next statement or call raises `RolledBack`,
    and so does the end of the block.

    Raises:
        RolledBack: If the transaction timed out, an operation in it failed, or a participant voted no.
        RollingBack: If the transaction will not commit, but some of its changes have not been undone yet.
        InDoubt: If it is unknown whether the transaction committed.
        Mixed: If a participant did not follow the decision.

    Example:
        ```python
        with coordinator.begin(timeout=10) as tx:
            with shop.session() as session:
                session.add(order)
            tx.send("orders", {"id": 7})
        ```
    """

    def __enter__(self) -> Self:
        refuse_threaded_dependency()
        if (flask := sys.modules.get("flask")) is not None and flask.has_request_context():
            flask.after_this_request(partial(self._check_ended_with_view, threading.get_ident()))
        return super().__enter__()

    def _check_ended_with_view[R](self, thread: int, response: R) -> R:
        """Refuses a block that Flask's teardown functions would end. They are not told of `abort` or of a handled exception."""
        if thread == threading.get_ident() and self._block in shared_channel().blocks and (host := open_transaction()) is not None:
            refusal = BadRequest(
                f"the `begin` block of transaction {self.gid} is still open after the view has ended, so it cannot tell whether the view "
                "has failed, and it is rolled back; begin the transaction in the view, or in a decorator of the view"
            )
            host.life.fail(refusal)
            raise refusal
        return response


class JoinedTransaction(_TransactionBlock[joining.JoinedTransaction]):
    """This process's share of a transaction that another process began. Create it with `Coordinator.join`.

    Enter it around the work for one request, and call `vote` before sending the response. Leaving the `with` block without a vote rolls the
    work back.

    Example:
        ```python
        with coordinator.join(request.headers["Quorate-Transaction"]) as tx:
            response = handle(request)
            response.headers["Quorate-Transaction"] = tx.vote()
        ```
    """

    @documented_like(joining.JoinedTransaction.vote)
    def vote(self) -> str:
        return in_transaction(self._inner.vote)
