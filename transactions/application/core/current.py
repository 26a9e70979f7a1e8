"""Finds the transaction that the calling code belongs to.

Invariant: a task belongs to the transaction in whose block it was created until that transaction has committed. After any other end, it
still belongs to the transaction, which refuses its work. `detached` is the only way out.
"""

import asyncio
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from typing import cast

from quorate.enclosing import current_transaction
from quorate.loops import running_loop
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.responses import is_ending
from quorate.transactions.application.core.scopes import Stage
from quorate.transactions.model.errors import NoTransaction, RolledBack
from quorate.transactions.model.log import CoordinatorLog

DECISION_WAIT_S = 30.0
"""How long after a transaction's deadline a thread still waits for the decision. The transaction's event loop may have stopped."""

current = cast(ContextVar[ActionHost | None], current_transaction)
"""`current_transaction`, with the type that its values have."""


def current_host(log: CoordinatorLog | None = None) -> ActionHost:
    """Returns the transaction for work that needs one. Raises NoTransaction if there is none, or if it belongs to another coordinator."""
    host = current.get()
    if host is None:
        raise NoTransaction("this operation must run inside a transaction; wrap it in `async with coordinator.begin():`")
    if log is not None and host.life.log is not log:
        raise NoTransaction(
            "the current transaction belongs to another Coordinator; begin the transaction on the Coordinator that this operation uses"
        )
    return host


def owning_transaction() -> ActionHost | None:
    """Returns the transaction that must admit work which could also run without one, or None if the work is independent."""
    host = current.get()
    return host if host is not None and host.life.owns_caller else None


def owning_life_cycle() -> LifeCycle | None:
    return None if (host := owning_transaction()) is None else host.life


def open_transaction() -> ActionHost | None:
    """Returns the current transaction if it still accepts work."""
    host = current.get()
    return host if host is not None and host.life.scopes.stage < Stage.CLOSED else None


async def decided_owner(log: CoordinatorLog) -> ActionHost | None:
    """Works like `owning_transaction` for one coordinator, but first waits for the decision if the transaction's block has ended."""
    host = current.get()
    if host is None or host.life.log is not log:
        return None
    if host.life.is_being_decided:
        await host.life.wait_for_decision()
    return owning_transaction()


def decided_owner_in_thread(host: ActionHost) -> ActionHost | None:
    """Works like `decided_owner` in synchronous code. On the transaction's own event loop, such code cannot wait."""
    loop = host.life.log.loop
    if host.life.is_being_decided and running_loop() is not loop and loop.is_running():
        timeout_s = max(0, host.life.until - loop.time()) + DECISION_WAIT_S
        asyncio.run_coroutine_threadsafe(host.life.wait_for_decision(), loop).result(timeout_s)
    return owning_transaction()


def on_request_failed(reason: str) -> None:
    """Keeps the current transaction from committing the work of a request that has failed.

    A framework turns a handler's exception into a response, so a block around the handler ends normally, with half of the work done. If
    nothing has been written, the response is left to stand.
    """
    if (host := open_transaction()) is not None and host.has_written:
        host.life.fail(RolledBack(f"its request has failed: {reason}"))


def forget_ended_transaction() -> None:
    """Starts a new request. A server can pass it the context variables of the connection's previous request, as uvicorn sometimes does."""
    if open_transaction() is None:
        current.set(None)


class _Detached:
    def __enter__(self) -> None:
        self._outer = current.get()
        self._token = is_ending.set(False)
        current.set(None)

    def __exit__(self, *_: object) -> None:
        with suppress(ValueError):  # A generator may be closed in another context, which must not get the transaction.
            is_ending.reset(self._token)
            current.set(self._outer)


def detached() -> AbstractContextManager[None]:
    """Returns a context manager whose body runs as if there were no current transaction, as do the tasks that are created in it.

    Detached work **remains if the transaction is rolled back**, and the transaction does not wait for it. A `begin` block in it is a
    separate transaction. Other context variables, such as the trace context, are unchanged.

    Example:
        ```python
        async with coordinator.begin():
            with detached():
                auditing = asyncio.create_task(record_attempt(order))
            await charge(order)
        ```
    """
    return _Detached()
