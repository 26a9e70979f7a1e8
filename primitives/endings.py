"""Decides how an application's code ended, for every primitive that runs or guards such code.

Invariant: an ending is a failure unless something proves otherwise. If it were excused, a job that always ends in this way would be
requeued forever, and a leader function would stop without a trace.
"""

import asyncio
import sys
from contextvars import ContextVar
from enum import Enum, auto

from quorate.interruptions import is_interruption, is_requested
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.errors import LOCAL_REJECTIONS, LockLost


class Ending(Enum):
    SUCCEEDED = auto()
    FAILED = auto()
    LOST = auto()
    """The code lost the lock, leadership or job under which it ran."""
    STOPPED = auto()
    """The code was stopped on request, which says nothing about its work."""


class Stop(BaseException):
    """The base class of the exceptions with which Quorate itself leaves a block."""


def ending_of(
    error: BaseException | None, *, is_lost: bool = False, is_program: bool = False, earlier_cancellation_count: int = 0
) -> Ending:
    """Returns how code ended that raised `error`, or that returned if `error` is None. Call it in the task that ran the code.

    `is_lost` says that the code's grant may have been lost. `earlier_cancellation_count` is the task's `cancellation_count()` from before
    the code began, because a cancellation that earlier code has swallowed proves nothing. `is_program` says that the code may be a
    program's main function, which can report its success with `sys.exit(0)`.
    """
    if isinstance(error, BaseExceptionGroup):
        endings = {ending_of(each, is_lost=is_lost, earlier_cancellation_count=earlier_cancellation_count) for each in error.exceptions}
        return endings.pop() if len(endings) == 1 else Ending.FAILED
    if is_lost and isinstance(error, asyncio.CancelledError | LockLost | None):
        return Ending.LOST
    if error is None:
        return Ending.SUCCEEDED
    if isinstance(error, asyncio.CancelledError):
        is_stopped = not is_timeout(error) and is_requested(error, earlier_cancellation_count)
    elif not isinstance(error, Exception) and is_interruption(error):
        is_stopped = True
    elif is_program and isinstance(error, SystemExit) and error.code in (0, None):
        return Ending.SUCCEEDED
    else:
        is_stopped = isinstance(error, (KeyboardInterrupt, GeneratorExit, Stop, getattr(sys.modules.get("greenlet"), "GreenletExit", ())))
    return Ending.STOPPED if is_stopped else Ending.FAILED


def has_failed(error: BaseException | None, failures: type[Exception] | tuple[type[Exception], ...]) -> bool | None:
    """Returns True if a call's ending is a failure of the callee, False for a success, and None if it says nothing about the callee."""
    if error is None:
        return False
    if isinstance(error, LOCAL_REJECTIONS) or was_never_sent(error) or ending_of(error) is Ending.STOPPED:
        return None
    if isinstance(error, failures) or is_timeout(error):
        return True
    return False if isinstance(error, Exception) else issubclass(Exception, failures) or None


class TimeoutScope:
    """A timeout of `Guard` or `ServiceClient`. The cancellation that it causes is a failure, not a request to stop."""

    cancellation: BlockCancellation | None = None
    """The object that cancels the `async with` block on timeout, or None while the block is not running."""
    enclosing: TimeoutScope | None = None


innermost_timeout: ContextVar[TimeoutScope | None] = ContextVar("quorate_innermost_timeout", default=None)
"""The innermost active timeout. Child tasks need it, because `TaskGroup` and `wait_for` cancel them without the `TimeoutMessage`."""


class TimeoutMessage(str):
    """The message of a timeout. A CancelledError or TimeoutError that carries a message of this type is recognized as a timeout."""


def is_timeout(error: BaseException | None) -> bool:
    """Returns True if the error is a `Guard` or `ServiceClient` timeout that occurred after the call was actually made."""
    if not isinstance(error, asyncio.CancelledError | TimeoutError) or was_never_sent(error):
        return False
    if error.args and isinstance(error.args[0], TimeoutMessage):
        return True
    block = innermost_timeout.get() if isinstance(error, asyncio.CancelledError) else None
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
