"""Ends an `async with database.session()` block when the HTTP response starts, even if a FastAPI dependency still holds the session.

Invariant: once the response starts, no further statement of that block reaches the session's transaction. Under `@app.middleware("http")`,
the body of a streaming response runs concurrently with the commit and could otherwise add statements to the transaction.
"""

from contextlib import AbstractAsyncContextManager
from types import TracebackType

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.transactions.application.core.responses import OpenBlock, check_ends_in_time, is_ending
from quorate.transactions.model.errors import Closed

TOO_LATE = (
    "this session's transaction ended when the response started; in a streaming response or a background task, open a new "
    "session inside `async with coordinator.begin():`, or use the database's `engine`"
)
HAS_RESPONDED = "quorate_has_responded"
"""The key in `session.info` that is set while the session's latest block has been ended by a response."""


class RequestSession[S: AsyncSession]:
    """Wraps a session's context manager so that the session can be ended when the HTTP response starts.

    If the block ends before any response starts, the wrapper simply delegates to the wrapped context manager.
    """

    def __init__(self, block: AbstractAsyncContextManager[S]) -> None:
        self._block = block

    async def __aenter__(self) -> S:
        check_ends_in_time()
        self._session = await self._block.__aenter__()
        self._open = OpenBlock(self._end)
        if self._open.request is not None:
            self._session.info.pop(HAS_RESPONDED, None)  # All blocks of an XA branch share one session.
        return self._session

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool | None:
        return None if self._open.take() is None else await self._block.__aexit__(kind, error, trace)

    async def _end(self, error: BaseException | None) -> None:
        self._session.info[HAS_RESPONDED] = True
        event.listen(self._session.sync_session, "do_orm_execute", self._on_use)
        event.listen(self._session.sync_session, "before_flush", self._on_use)
        if isinstance(self._session.bind, AsyncConnection):
            event.listen(self._session.bind.sync_connection, "before_cursor_execute", self._on_use)
        await self._block.__aexit__(None if error is None else type(error), error, None)

    def _on_use(self, *_: object) -> None:
        if HAS_RESPONDED in self._session.info and not is_ending.get():
            raise Closed(TOO_LATE)
