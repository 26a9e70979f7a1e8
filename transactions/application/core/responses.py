"""Ends transactions and sessions whose `async with` blocks a web framework would keep open while it sends the response.

FastAPI runs the exit code of a dependency with `yield` after the response has been sent, except in versions 0.106 to 0.117. A commit at
that point would be too late to change the status code, and a vote would wait forever for the session.

Invariants, under `TransactionMiddleware`:

- The blocks that enclose the sender of a response end before its first byte. They are those that the sending task has entered or was
  created in, and they cannot end by themselves until the response has been sent.
- Any other block of the request is left alone, because it might be halfway through its work. While it is open, the client does not get a
  complete response that reports success.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from quorate.tasks import run_to_completion, task_variables
from quorate.transactions.application.core.fastapi_dependencies import refuse_late_dependency

End = Callable[[BaseException | None], Awaitable[None]]
"""A function that ends the `async with` block of a transaction or session as if the block had raised the given exception. If the argument
is None, the block ends normally.
"""

_pending: ContextVar[PendingResponse | None] = ContextVar("quorate_response", default=None)
_enclosing: ContextVar[tuple[OpenBlock, ...]] = ContextVar("quorate_blocks", default=())
"""The blocks of requests that the current task has entered or was created in, innermost first. Some of them may have ended."""
is_ending: ContextVar[bool] = ContextVar("quorate_is_ending", default=False)
"""True while Quorate flushes, prepares and commits. During that time, Quorate may still use the sessions, but the application may not."""
task_variables.append(is_ending)


def check_ends_in_time() -> None:
    """Raises BadRequest if the block that is about to be entered would stay open until after its response has been sent."""
    if _pending.get() is None:
        refuse_late_dependency()


def enclosing_blocks() -> tuple[OpenBlock, ...]:
    return tuple([block for block in _enclosing.get() if block.is_open])


class OpenBlock:
    """The `async with` block of a transaction or session, which is ended either by its own exit or by the start of a response.

    Create it when the block is entered.
    """

    def __init__(self, end: End) -> None:
        self._end: End | None = end
        self.request = _pending.get()
        if self.request is not None:
            self.loop = asyncio.get_running_loop()
            self.task = asyncio.current_task()
            self.request.open_blocks.add(self)
            _enclosing.set((self, *enclosing_blocks()))

    @property
    def is_open(self) -> bool:
        return self._end is not None

    def take(self) -> End | None:
        """Makes the caller responsible for ending the block. Returns None if another caller has already taken it."""
        end, self._end = self._end, None
        if self.request is not None:
            self.request.open_blocks.discard(self)
        return end


class TransactionBlock(OpenBlock):
    """The block of a transaction. An outermost block keeps its request informed of whether the response can still turn out to be wrong."""

    def __init__(self, end: End, *, is_outermost: bool) -> None:
        super().__init__(end)
        self._is_outermost = is_outermost
        if self.request is not None and is_outermost:
            self.request.running_count += 1

    def on_ended(self) -> None:
        if self.request is not None:
            self.request.running_count -= 1

    def on_failed(self) -> None:
        if self.request is not None and self._is_outermost:
            self.request.has_failure = True


class PendingResponse:
    """Tracks the transactions and sessions that must end before the response to one request starts.

    Entering this object in a `with` statement makes it the current response.
    """

    def __init__(self) -> None:
        self.open_blocks: set[OpenBlock] = set()
        self.running_count = 0
        """The number of transactions that have begun in any task of the request and have not ended."""
        self.has_failure = False
        """True if a transaction of the request has left its own block without committing."""
        self.error: Exception | None = None
        """The reason why the request has failed, once a response has shown that."""
        self._is_doubtful = False

    @property
    def is_provisional(self) -> bool:
        """True if a transaction that the response might report on can still fail."""
        return self._is_doubtful or any(block.request is self for block in enclosing_blocks())

    def __enter__(self) -> PendingResponse:
        self._outer = _pending.get()
        _pending.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        if _pending.get() is self:  # A coroutine may be closed in another context.
            _pending.set(self._outer)

    async def start(self) -> None:
        """Ends the blocks that enclose the sender. If one of them cannot commit, its error is raised."""
        await self.end_enclosing_blocks()
        self._is_doubtful = bool(self.open_blocks)

    async def end_enclosing_blocks(self, *, up_to: asyncio.Task[object] | None = None) -> None:
        """Works like `start`, but spares the blocks outside those of the task `up_to`, unless the request has failed."""
        loop = asyncio.get_running_loop()  # A thread's blocks belong to the loop of the synchronous API.
        blocks = [each for each in enclosing_blocks() if each.request is self and each.loop is loop]
        while blocks and up_to is not None and self.error is None and blocks[-1].task is not up_to:
            blocks.pop()
        if blocks:
            await run_to_completion(_end(blocks, self.error))


async def _end(blocks: list[OpenBlock], reason: Exception | None) -> None:
    """Ends the blocks as if `reason` had been raised in them. If that causes a different error, the new error propagates."""
    error = reason
    with ending():
        for block in blocks:
            try:
                if (end := block.take()) is not None:
                    await end(error)
            except Exception as raised:
                error = raised
    if error is not None and error is not reason:
        raise error


@contextmanager
def ending() -> Iterator[None]:
    """Sets `is_ending` for the duration of the `with` block."""
    token = is_ending.set(True)
    try:
        yield
    finally:
        is_ending.reset(token)
