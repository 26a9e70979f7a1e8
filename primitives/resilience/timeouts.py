"""The timeouts of `Guard` and `ServiceClient`, and the helpers that distinguish such a timeout from other cancellations.

Invariant: a call that is ended by one of these timeouts counts as a failure for every circuit breaker, throttle, load balancer and
concurrency limiter inside the timeout, even though those policies see only a CancelledError.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import TracebackType

from quorate.clock import Timing, to_ms
from quorate.errors import BadRequest
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.decorators import BlockPolicy, Function, name_of
from quorate.primitives.errors import LOCAL_REJECTIONS

_innermost: ContextVar["TimedBlock | None"] = ContextVar("quorate_innermost_timeout", default=None)
"""The innermost active timeout.

Child tasks need this variable to recognize a timeout, because `TaskGroup` and `wait_for` cancel them without passing on the
`TimeoutMessage`.
"""


class TimeoutMessage(str):
    """The message of a timeout. A CancelledError or TimeoutError that carries a message of this type is recognized as a timeout."""


def is_timeout(error: BaseException | None) -> bool:
    """Returns True if the error is a `Guard` or `ServiceClient` timeout that occurred after the call was actually made."""
    if not isinstance(error, asyncio.CancelledError | TimeoutError) or was_never_sent(error):
        return False
    if error.args and isinstance(error.args[0], TimeoutMessage):
        return True
    block = _innermost.get() if isinstance(error, asyncio.CancelledError) else None
    while block is not None:
        if block.cancellation is not None and block.cancellation.is_unwinding:
            return True
        block = block.enclosing
    return False


def mark_never_sent(error: BaseException) -> None:
    """Marks the error to show that the call was still queued in this process, and so was never sent. The error's `args` are
    left unchanged.
    """
    vars(error)["_quorate_never_sent"] = True


def was_never_sent(error: BaseException) -> bool:
    return "_quorate_never_sent" in vars(error)


def has_failed(error: BaseException | None, failures: type[Exception] | tuple[type[Exception], ...]) -> bool | None:
    """Classifies the outcome of a call that ended with `error`.

    Returns True for a failure of the callee, False for a success, and None if the error says nothing about the callee.
    """
    if error is None:
        return False
    if is_timeout(error):
        return True
    if not isinstance(error, Exception) or isinstance(error, LOCAL_REJECTIONS) or was_never_sent(error):
        return None
    return isinstance(error, failures)


class TimeoutPolicy(BlockPolicy):
    """Cancels a call after the given number of seconds and raises TimeoutError."""

    def __init__(self, what: str, seconds: float, timing: Timing) -> None:
        self._timeout_ms = to_ms(seconds)
        self._message = TimeoutMessage(f"{what} timed out after {seconds:g} s")
        self._timing = timing

    def __repr__(self) -> str:
        return f"<Timeout {self._timeout_ms / 1000:g} s>"

    def _block(self) -> "TimedBlock":
        return TimedBlock(self._timing, self._timeout_ms, self._message)

    def _sync_blocks(self, function: Function) -> Callable[[], AbstractContextManager[object]]:
        raise BadRequest(
            f"{name_of(function)} is synchronous, so a timeout cannot interrupt it; declare it with `async def`, or omit the timeout"
        )


class TimedBlock:
    """An async context manager that applies a timeout to one block of code."""

    def __init__(self, timing: Timing, timeout_ms: int, message: TimeoutMessage) -> None:
        self._timing = timing
        self._timeout_ms = timeout_ms
        self._message = message
        self.cancellation: BlockCancellation | None = None
        """The object that cancels the `async with` block on timeout, or None while the block is not running."""
        self.enclosing: TimedBlock | None = None

    async def __aenter__(self) -> None:
        cancellation = self.cancellation = BlockCancellation()
        self._timer = self._timing.call_later(self._timeout_ms, lambda: cancellation.interrupt(self._message))
        self.enclosing = _innermost.get()
        # If a generator finished in another task, its closed timeout is still recorded in this context and must be skipped.
        while self.enclosing is not None and self.enclosing.cancellation is None:
            self.enclosing = self.enclosing.enclosing
        _innermost.set(self)

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        cancellation, self.cancellation = self.cancellation, None
        assert cancellation is not None, "the block must be open"
        self._timer.cancel()
        if _innermost.get() is self:
            _innermost.set(self.enclosing)
        if cancellation.end(error) and error is not None:
            raise self._expired(error) from None

    def _expired(self, cancellation: BaseException) -> TimeoutError:
        error = TimeoutError(self._message)
        if was_never_sent(cancellation):
            mark_never_sent(error)
        return error
