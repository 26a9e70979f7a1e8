"""Ends an `async with database.session()` block when the HTTP response starts, even if a FastAPI dependency still holds the session.

Invariant: once the response starts, no further application statement reaches the session's transaction. Under `@app.middleware("http")`,
the body of a streaming response runs concurrently with the commit and could otherwise add statements to the transaction.
"""

import asyncio
from contextlib import AbstractAsyncContextManager
from types import TracebackType

from greenlet import getcurrent, greenlet
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.loops import running_loop
from quorate.transactions.client.current import current
from quorate.transactions.client.responses import OpenBlock, is_ending
from quorate.transactions.errors import Closed

TOO_LATE = (
    "this session's transaction ended when the response started; in a streaming response or a background task, open a new "
    "session inside `async with coordinator.begin():`, or use the database's `engine`"
)


class RequestSession[S: AsyncSession]:
    """Wraps a session's context manager so that the session can be ended when the HTTP response starts.

    If the block ends before any response starts, the wrapper simply delegates to the wrapped context manager.
    """

    def __init__(self, block: AbstractAsyncContextManager[S]) -> None:
        self._block = block
        self._last_caller: asyncio.Task[object] | None = None
        self._last_call: greenlet | None = None
        """The greenlet of the latest call on the session. SQLAlchemy runs each awaited call in a new greenlet, which is dead once the call
        has returned.
        """

    async def __aenter__(self) -> S:
        self._session = await self._block.__aenter__()
        transaction = current.get()
        assert transaction is not None, "a session block can be entered only inside a transaction"
        self._open = OpenBlock(self._end, transaction.life.inner_response())
        if self._open.holder.is_across_response:
            self._watch()
        return self._session

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool | None:
        return None if self._open.take() is None else await self._block.__aexit__(kind, error, trace)

    def _watch(self) -> None:
        event.listen(self._session.sync_session, "do_orm_execute", self._on_use)
        event.listen(self._session.sync_session, "before_flush", self._on_use)
        if isinstance(self._session.bind, AsyncConnection):
            event.listen(self._session.bind.sync_connection, "before_cursor_execute", self._on_use)

    async def _end(self, error: BaseException | None) -> None:
        if not self._open.holder.is_across_response:
            self._watch()
        is_busy = self._last_call is not None and not self._last_call.dead
        if is_busy and self._last_caller is not None:
            self._last_caller.cancel()  # The rollback waits for the statement, and the response must not wait until the deadline.
        if error is None and is_busy:
            closed = Closed(TOO_LATE)
            await self._block.__aexit__(Closed, closed, None)
            raise closed
        await self._block.__aexit__(None if error is None else type(error), error, None)

    def _on_use(self, *_: object) -> None:
        if not any(response.has_started for response in self._open.responses):
            self._last_call, self._last_caller = getcurrent(), asyncio.current_task() if running_loop() else None
        elif not is_ending.get():
            raise Closed(TOO_LATE)
