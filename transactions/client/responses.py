"""Ends transactions and sessions whose `async with` blocks a web framework would keep open while it sends the response.

FastAPI runs the exit code of a dependency with `yield` after the response has been sent, except in versions 0.106 to 0.117. A commit at
that point would be too late to change the status code, and a vote would wait forever for the session.

Invariant: under `TransactionMiddleware`, every such block that a dependency or a middleware holds has ended before the first byte of the
response is sent.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from types import FrameType

from quorate.logs import application_logger
from quorate.transactions.errors import RolledBack
from quorate.transactions.log import run_to_completion

End = Callable[[BaseException | None], Awaitable[None]]
"""A function that ends the `async with` block of a transaction or session as if the block had raised the given exception. If the argument
is None, the block ends normally.
"""

ASGI_ARGUMENTS = ("scope", "receive", "send")
LATE_EXIT_STACKS = ("fastapi_inner_astack", "fastapi_astack")
"""The keys of the ASGI scope under which FastAPI stores the exit stack that it closes after the response."""
EXIT_DEPTH_MAX = 16
"""The maximum number of stack frames to search between the exit of an `async with` block and FastAPI's exit stack. This allows for a few
nested context managers.
"""

_pending: ContextVar["PendingResponse | None"] = ContextVar("quorate_response", default=None)
is_ending: ContextVar[bool] = ContextVar("quorate_is_ending", default=False)
"""True while Quorate flushes, prepares and commits before a response. During that time, Quorate may still use the sessions, but the
application may not.
"""


class PendingResponse:
    """Tracks the transactions and sessions that must end before the response to one request starts.

    Entering this object in a `with` statement makes it the current response.
    """

    def __init__(self) -> None:
        self.has_started = False
        self.blocks: list[End] = []
        """The open `async with` blocks of transactions and sessions, outermost first. A block that exits normally removes itself from the
        list.
        """

    def __enter__(self) -> "PendingResponse":
        self._outer = _pending.get()
        _pending.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.has_started = True
        if _pending.get() is self:  # A coroutine may be closed in another context.
            _pending.set(self._outer)

    async def start(self, status: int) -> None:
        """Ends the open transactions and sessions, innermost first. If one of them cannot commit, its error is raised.

        An HTTP response with a 5xx status rolls them all back, because a timeout middleware might have produced that status while the
        handler was still working.
        """
        self.has_started = True
        if self.blocks:
            await run_to_completion(self.end_blocks(RolledBack(f"the response has status {status}") if status >= 500 else None))

    async def end_blocks(self, reason: BaseException | None) -> None:
        """Ends the open transactions and sessions as if the exception `reason` had been raised in their `async with` blocks. If that causes
        a different error, the new error propagates.
        """
        self.has_started = True
        error = reason
        with ending():
            while self.blocks:
                try:
                    await self.blocks.pop()(error)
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


def pending_response() -> PendingResponse | None:
    """Returns the `PendingResponse` of the current request under `TransactionMiddleware`, or None if the response has already started."""
    response = _pending.get()
    return None if response is None or response.has_started else response


def is_held_across_response() -> bool:
    """Returns True if the `async with` block that is being entered might stay open until after the HTTP response.

    Only the call stack reveals this. A dependency's block is entered by the request's own task, through an asynchronous generator or an
    exit stack. A middleware's block is entered directly by an ASGI callable. A block in a handler, in a task that the handler has started,
    or in the body of a streaming response must not be ended early, because only part of its work would be committed.
    """
    is_direct, is_suspendable = True, False
    for frame in _callers():
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if module == "starlette.responses":
            return False
        if module == "contextlib":
            is_suspendable |= code.co_name == "enter_async_context"
        elif code.co_argcount >= 3 and code.co_varnames[code.co_argcount - 3 : code.co_argcount] == ASGI_ARGUMENTS:
            return is_direct or is_suspendable
        elif not module.startswith("quorate."):
            is_direct = False
            is_suspendable |= bool(code.co_flags & inspect.CO_ASYNC_GENERATOR)
    return False


def warn_if_response_was_sent() -> None:
    """Logs a warning if FastAPI is closing the caller's `async with` block after the response has been sent.

    This happens only if the application does not use `TransactionMiddleware`.
    """
    if "fastapi" not in sys.modules:
        return
    for _, frame in zip(range(EXIT_DEPTH_MAX), _callers()):
        caller = frame.f_back
        if caller is not None and frame.f_code.co_name == "__aexit__" and caller.f_globals.get("__name__", "").startswith("fastapi."):
            scope, stack = caller.f_locals.get("scope"), frame.f_locals.get("self")
            if isinstance(scope, dict) and scope.get("type") == "http" and any(scope.get(key, ()) is stack for key in LATE_EXIT_STACKS):
                _warn_once()


@cache
def _warn_once() -> None:
    application_logger().warning(
        "a transaction in a FastAPI dependency commits after the response has been sent, so a client can get 200 for a write "
        "that is rolled back; add the middleware: app.add_middleware(TransactionMiddleware, coordinator=coordinator)"
    )


def _callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        yield frame
        frame = frame.f_back
