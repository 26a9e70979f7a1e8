"""A `session()` block that the response to an HTTP request can end, while a dependency still holds its session.

The invariant: once the response starts, no further statement of the application reaches the session's transaction. Under an
`@app.middleware("http")` the body of a streaming response runs concurrently with the commit, and would otherwise slip statements into it.
"""

from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Generic, TypeVar

from greenlet import getcurrent, greenlet
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.transactions.errors import Closed
from quorate.transactions.responses import PendingResponse, is_ending, response_that_ends_block

S = TypeVar("S", bound=AsyncSession)

TOO_LATE = (
    "this session's transaction ended when the response started; in a streaming response or a background task, "
    "open a new session inside `async with tx.begin():`, or use the database's `engine`"
)


class RequestSession(Generic[S]):
    """Wraps the context manager of a session. Outside a request, and in a handler's own block, it only delegates."""

    def __init__(self, block: AbstractAsyncContextManager[S]) -> None:
        self._block = block
        self._response: PendingResponse | None = None
        self._is_ended = False
        self._last_call: greenlet | None = None
        """SQLAlchemy runs each awaited call in a greenlet of its own, which is dead once the call has returned."""

    async def __aenter__(self) -> S:
        response = response_that_ends_block()
        session = await self._block.__aenter__()
        if response is not None and not response.has_started:
            self._response = response
            response.blocks.append(self._end)
            event.listen(session.sync_session, "do_orm_execute", self._on_use)
            event.listen(session.sync_session, "before_flush", self._on_use)
            if isinstance(session.bind, AsyncConnection):
                event.listen(session.bind.sync_connection, "before_cursor_execute", self._on_use)
        return session

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool | None:
        if self._is_ended:
            return None
        if self._response is not None:
            self._response.blocks.remove(self._end)
        return await self._block.__aexit__(kind, error, trace)

    async def _end(self, error: BaseException | None) -> None:
        self._is_ended = True
        if error is None and self._last_call is not None and not self._last_call.dead:
            closed = Closed(TOO_LATE)
            await self._block.__aexit__(Closed, closed, None)
            raise closed
        await self._block.__aexit__(None if error is None else type(error), error, None)

    def _on_use(self, *_: object) -> None:
        assert self._response is not None, "only a block of a request listens"
        if not self._response.has_started:
            self._last_call = getcurrent()
        elif not is_ending.get():
            raise Closed(TOO_LATE)
