"""Ends transactions and sessions whose `async with` blocks a web framework would keep open while it sends the response.

FastAPI runs the exit code of a dependency with `yield` after the response has been sent, except in versions 0.106 to 0.117. A commit at
that point would be too late to change the status code, and a vote would wait forever for the session.

Invariant: under `TransactionMiddleware`, every block that can end only after the response has ended before the response's first byte.

Such a block is one that the sending task is inside, because that task entered the block or was created in it. Only a response that is
relayed from another task, as by Starlette's `BaseHTTPMiddleware`, needs more: see `_find_holder`. If that function cannot classify a
block, the block stays open, and the client does not get a complete response until the application has returned.

Relies on internals of FastAPI and Starlette: frames, for blocks of other tasks; the scope's exit stacks, for a warning. After a change: a
block that cannot be classified delays the end of the response. Tested by tests/full/transactions/test_fastapi.py.
"""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from http import HTTPStatus
from itertools import count
from types import FrameType
from typing import NamedTuple

from quorate.logs import application_logger
from quorate.tasks import run_to_completion, task_variables
from quorate.transactions.errors import RolledBack

End = Callable[[BaseException | None], Awaitable[None]]
"""A function that ends the `async with` block of a transaction or session as if the block had raised the given exception. If the argument
is None, the block ends normally.
"""

LATE_EXIT_STACKS = ("fastapi_inner_astack", "fastapi_astack")
"""The keys of the ASGI scope under which FastAPI stores the exit stack that it closes after the response."""
EXIT_DEPTH_MAX = 16
"""The maximum number of stack frames to search between the exit of an `async with` block and FastAPI's exit stack. This allows for a few
nested context managers.
"""

_pending: ContextVar["PendingResponse | None"] = ContextVar("quorate_response", default=None)
_enclosing: ContextVar[tuple["OpenBlock", ...]] = ContextVar("quorate_blocks", default=())
"""The blocks that the current task has entered or was created in. Some of them may have ended."""
_block_numbers = count()
is_ending: ContextVar[bool] = ContextVar("quorate_is_ending", default=False)
"""True while Quorate flushes, prepares and commits before a response. During that time, Quorate may still use the sessions, but the
application may not.
"""
task_variables.append(is_ending)


class OpenBlock:
    """The `async with` block of a transaction or session, which is ended either by its own exit or by the start of a response.

    Create it when the block is entered. `inner` is the result of `LifeCycle.inner_response`, for a session or a nested block.
    """

    def __init__(self, end: End, inner: "PendingResponse | None" = None) -> None:
        self._end: End | None = end
        self.number = next(_block_numbers)
        self.loop = asyncio.get_running_loop()
        self.request = _pending.get()
        self.responses = [each for each in (self.request, inner) if each is not None and not each.has_started]
        self.holder = _find_holder() if self.responses or PendingResponse.is_in_use else Holder(is_across_response=False)
        for response in self.responses:
            if self.holder.is_across_response is not False:
                (response.held if self.holder.is_across_response else response.unclassified).add(self)
        _enclosing.set((*(each for each in _enclosing.get() if each.is_open), self))

    @property
    def is_open(self) -> bool:
        return self._end is not None

    def take(self) -> End | None:
        """Makes the caller responsible for ending the block. Returns None if another caller has already taken it."""
        end, self._end = self._end, None
        for response in self.responses:
            response.held.discard(self)
            response.unclassified.discard(self)
        return end


class TransactionBlock(OpenBlock):
    """The block of a transaction. An outermost block keeps its request informed of whether the response can still turn out to be wrong."""

    def __init__(self, end: End, inner: "PendingResponse | None", *, is_outermost: bool) -> None:
        super().__init__(end, inner)
        self._is_outermost = is_outermost
        if self.request is not None and is_outermost:
            self.request.running_count += 1

    def warn_if_late(self) -> None:
        if self._is_outermost and not self.responses:
            warn_if_response_was_sent()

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

    is_in_use = False
    """True once the process has created a `TransactionMiddleware`. Other processes do not pay for `_find_holder`."""

    def __init__(self) -> None:
        self.has_started = False
        self.held: set[OpenBlock] = set()
        """The open blocks of dependencies and middleware, which must end even if another task sends the response."""
        self.unclassified: set[OpenBlock] = set()
        """The open blocks that might belong to either a middleware or an independent task."""
        self.running_count = 0
        """The number of transactions that have begun in any task of the request and have not ended."""
        self.has_failure = False
        """True if a transaction of the request has left its own block without committing."""
        self._is_doubtful = False

    @property
    def is_provisional(self) -> bool:
        """True if a transaction that the response might report on can still fail."""
        return self._is_doubtful or any(block.request is self and block.is_open for block in _enclosing.get())

    def adopt_outer_blocks(self, scope: Mapping[str, object]) -> None:
        """Takes charge of the blocks that middleware outside `TransactionMiddleware` holds around this request.

        Other enclosing blocks belong to a caller in the same process, such as a test, and must stay open.
        """
        for block in _enclosing.get():
            if not block.responses and block.holder.request_id is _request_id(scope):
                block.responses.append(self)
                self.held.add(block)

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

        The status 408 or 5xx rolls them all back, because a timeout middleware might have produced it while the handler was still working.
        """
        self.has_started = True
        loop = asyncio.get_running_loop()  # A thread's blocks belong to the loop of the synchronous API.
        self.held.update(block for block in _enclosing.get() if self in block.responses and block.loop is loop and block.is_open)
        if self.held:
            await run_to_completion(self.end_blocks(RolledBack(f"the response has status {status}") if is_failure(status) else None))
        self._is_doubtful = bool(self.unclassified)

    async def end_blocks(self, reason: BaseException | None) -> None:
        """Ends the open transactions and sessions as if the exception `reason` had been raised in their `async with` blocks. If that causes
        a different error, the new error propagates.
        """
        self.has_started = True
        error = reason
        with ending():
            for block in sorted(self.held, key=lambda block: block.number, reverse=True):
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


class Holder(NamedTuple):
    """What `_find_holder` knows about the code that enters a block."""

    is_across_response: bool | None
    """True for a dependency or a middleware, which keeps its block open while the response is sent. None if the stack has no ASGI call."""
    request_id: object = None
    """For a middleware, the result of `_request_id`."""


def _request_id(scope: Mapping[str, object]) -> object:
    """Returns an object whose identity stands for the request, even if middleware copies the scope or replaces its headers."""
    return scope.get("asgi", scope.get("headers", ()))


def _find_holder() -> Holder:
    """Classifies the code that is entering a block, for the case that the block does not enclose the sending of the response.

    Behind `BaseHTTPMiddleware`, the tasks look the same for a dependency that waits for the response, for a streaming body that has just
    begun, and for a task that the handler has started. The last two must not be ended early, because only part of their work would be
    committed. Only the call stack tells them apart. Its nearest ASGI call is recognized by the values of its arguments.
    """
    is_suspendable = False
    for frame in _callers():
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if module == "starlette.responses":
            return Holder(is_across_response=False)
        if module == "contextlib":
            is_suspendable |= code.co_name == "enter_async_context"
        elif code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR) and not module.startswith("quorate."):
            is_suspendable |= bool(code.co_flags & inspect.CO_ASYNC_GENERATOR)
            if (scope := _asgi_scope(frame)) is not None:
                is_framework = module.startswith(("starlette.", "fastapi."))
                return Holder(is_suspendable) if is_framework else Holder(is_across_response=True, request_id=_request_id(scope))
    return Holder(is_across_response=None)


def _asgi_scope(frame: FrameType) -> Mapping[str, object] | None:
    """Returns the HTTP scope among the arguments of a call, provided that two other arguments could be `receive` and `send`."""
    names, variadic, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if variadic is not None and type(rest := values.get(variadic)) is tuple:
        arguments += rest
    scopes = (each for each in arguments if type(each) is dict and "headers" in each and each.get("type") == "http")
    return next(scopes, None) if sum(map(callable, arguments)) >= 2 else None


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


def is_failure(status: int) -> bool:
    """Returns True if a response with this status rolls back the request's work."""
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.REQUEST_TIMEOUT
