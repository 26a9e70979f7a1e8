"""Support for `with` blocks on a context manager that many callers share.

This module looks up the state of a `with` block when that block exits. It can also cancel an `async with` block from outside.

A block belongs to the frame that contains its `with` statement, not to a task, a thread or a context. The reason is that a generator can be
resumed by any task or thread, interleaved with other generators, or closed by the garbage collector, and only its frame stays the same
throughout.

A task is cancelled only while it runs the block, never while the block's generator is suspended at a `yield`. PEP 789 describes the bug
that this rule prevents.

Relies on internals of Python: frames, `ExitStack._exit_callbacks`, whether a frame's last instruction was a return, the operand of
`RESUME`, and `gc.get_referents` of awaitables. This matches each exit of a shared context manager to its entry, and cancels a generator
only at an `await`. Tested by tests/deterministic/primitives/test_blocks.py.
"""

import asyncio
import contextlib
import gc
import sys
from collections.abc import AsyncIterator, Callable, Hashable
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from opcode import opmap, opname
from threading import get_ident
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

from quorate.backoff import Backoff
from quorate.clock import Timing, to_ms
from quorate.errors import BadRequest
from quorate.loops import running_loop
from quorate.primitives.streams import StreamWatch

DELEGATING = frozenset({"__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context", "enter_async_context"})
"""Functions that enter or leave a context manager on behalf of their caller."""
POLL_BACKOFF_S = Backoff(0.001, 0.1)
"""The backoff for polling while a cancellation is deferred. Polling is needed because Python does not report when a generator resumes."""
WRAPPER_TYPES = frozenset({"async_generator_asend", "async_generator_athrow", "anext_awaitable", "coroutine_wrapper"})
"""The built-in awaitable types that do not expose the object that they wrap as an attribute."""
EXIT_STACKS = contextlib.ExitStack, contextlib.AsyncExitStack

_CONTEXTLIB = vars(contextlib)


class Blocks[T]:
    """Stores the state of each open `with` block of one context manager. This class is thread-safe.

    Call `begin` from `__enter__` or `__aenter__`, and `end` from `__exit__` or `__aexit__`. For `with` statements, exit stacks and
    delegating context managers, `end` finds the matching `begin` exactly and in constant time.

    If a program enters and exits the context manager manually from different functions, `end` accepts only an exit that fits exactly one
    block. If several fit, the wrong choice would release the lock of a caller that is still working.
    """

    __slots__ = ("_open",)

    def __init__(self) -> None:
        self._open: dict[Hashable, tuple[T, object, Any]] = {}
        """The innermost open block of each frame or exit stack.

        Each value is a tuple of the block's state, the task or thread that entered the block, and the enclosing block's tuple (or None).
        """

    def __bool__(self) -> bool:
        return bool(self._open)

    def begin(self, state: T) -> None:
        """Remembers `state` for the `with` block that is being entered."""
        owner = _owner(sys._getframe(2))
        self._open[owner] = state, _task_or_thread(), self._open.get(owner)

    def end(self) -> T:
        """Removes and returns the state of the `with` block that is being exited. Raises BadRequest unless exactly one block fits."""
        owner = _owner(sys._getframe(2))
        while True:
            try:
                block = self._open[owner]
                del self._open[owner]  # A signal handler could run after a call of `pop`, and its exception would lose the block.
                break
            except KeyError:
                pass
            owner = self._manual_owner()
        state, _, enclosing = block
        if enclosing is not None:
            self._open[owner] = enclosing
        return state

    def discard(self, state: T) -> None:
        """Forgets a block whose `with` statement has ended without a call of `end`."""
        for owner, (innermost, _, enclosing) in self._open.copy().items():
            if innermost is state:
                del self._open[owner]
                if enclosing is not None:
                    self._open[owner] = enclosing

    def _manual_owner(self) -> Hashable:
        blocks, caller = self._open.copy(), _task_or_thread()
        if not blocks:
            raise BadRequest("cannot exit a `with` block that was never entered")
        own = {owner for owner in blocks if blocks[owner][1] == caller}
        returned = set(filter(_has_returned, blocks))
        candidates = own & returned or own | returned or set(blocks)
        if len(candidates) > 1:
            raise BadRequest(
                f"cannot tell which of {len(candidates)} open blocks this call exits; use a `with` statement or an exit stack, or create "
                "a separate object for each block"
            )
        return candidates.pop()


def _owner(frame: FrameType) -> Hashable:
    """Returns the owner of the `with` block that is being entered or exited. The owner is either the frame of the `with` statement or the
    ID of the exit stack.
    """
    while frame.f_code.co_name in DELEGATING and frame.f_back is not None:
        if frame.f_globals is _CONTEXTLIB:
            # `pop_all` moves the callbacks to another stack, so they identify the block better than the stack does.
            manager = frame.f_locals["self"]
            return id(vars(manager)["_exit_callbacks"] if isinstance(manager, EXIT_STACKS) else manager)
        frame = frame.f_back
    return frame


def is_entered_by_generator() -> bool:
    """Returns True if the `with` statement being entered is inside a generator, directly or through other context managers.

    Call this function from `__enter__` or `__aenter__`.
    """
    frame = sys._getframe(2)
    while (caller := frame.f_back) is not None:
        is_generator = bool(frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR))
        if not (_drives_context_manager(caller) if is_generator else frame.f_code.co_name in DELEGATING):
            return is_generator
        frame = caller
    return False


def _task_or_thread() -> object:
    loop = running_loop()
    return get_ident() if loop is None else asyncio.current_task(loop)


def _has_returned(owner: Hashable) -> bool:
    """Returns True if the owner cannot exit its block itself. Without this check, a manual exit could end another task's `with` block."""
    return isinstance(owner, FrameType) and opname[owner.f_code.co_code[owner.f_lasti]].startswith("RETURN_")


_deferred: dict[FrameType, list[BlockCancellation]] = {}
"""The cancellations that are waiting for a generator to be resumed, keyed by the generator's frame."""


class BlockCancellation:
    """Cancels an `async with` block from outside, as `asyncio.timeout` does, but also works inside an async generator.

    Create this object while the block is being entered, and call `end` after the block's last await. If the block is inside a generator,
    the task that is advancing the generator is cancelled as soon as the generator is waiting at an `await`. A generator under
    `@asynccontextmanager` is not treated in this way, because the body of the caller's `async with` is part of the block.
    """

    is_unwinding = False
    """True from the moment that the task is cancelled until `end` is called."""
    _message: str | None = None
    _poll: asyncio.TimerHandle | None = None

    def __init__(self, task: asyncio.Task[object] | None = None, *, may_yield: bool = True) -> None:
        """Prepares to cancel the `async with` block that is being entered.

        Pass the current task as `task` to save a lookup. Pass `may_yield=False` to skip the search for an enclosing generator.
        """
        task = task or asyncio.current_task()
        assert task is not None, "a block must run in a task"
        self._task = task
        self._cancelling = task.cancelling()
        self._generator = _enclosing_generator(task) if may_yield else None
        self._is_armed = True

    def interrupt(self, message: str | None = None) -> None:
        """Cancels the `async with` block, at most once.

        `message` becomes the argument of the CancelledError.
        """
        if asyncio.current_task(loop := self._task.get_loop()) is self._task:
            loop.call_soon(self.interrupt, message)  # A task that cancels itself gets the error at its next await, even after the block.
        elif self._is_armed:
            self._is_armed = False
            self._message = message
            self._cancel_or_defer(POLL_BACKOFF_S.first)

    def end(self, error: BaseException | None) -> bool:
        """Returns True if the `async with` block ended because `interrupt` was called.

        If the result is False, the caller must propagate `error`, which is the block's own exception or a cancellation from elsewhere.
        """
        self._is_armed = False
        if self._poll is not None:
            self._stop_deferring()
        if not self.is_unwinding:
            return False
        self.is_unwinding = False
        is_last = self._task.uncancel() <= self._cancelling
        return is_last and (error is None or isinstance(error, asyncio.CancelledError))

    def _cancel_or_defer(self, poll_s: float) -> None:
        generator = self._generator
        if generator is None:
            self._cancel(self._task)
        elif _is_awaiting(generator):
            self._cancel(self._task if _awaits(self._task, generator) else self._other_task(generator))
        else:
            if self._poll is None:
                _deferred.setdefault(generator, []).append(self)
            self._poll = asyncio.get_running_loop().call_later(poll_s, self._cancel_or_defer, POLL_BACKOFF_S.after(poll_s))

    def _other_task(self, generator: FrameType) -> asyncio.Task[object]:
        """Returns the task that is advancing the generator.

        An awaitable written in C can make it impossible to tell which task that is. The method then returns the task that entered the
        `async with` block, as the best guess.
        """
        return next((task for task in asyncio.all_tasks() if _awaits(task, generator)), self._task)

    def _cancel(self, task: asyncio.Task[object]) -> None:
        self._stop_deferring()
        if task is not self._task:
            self._task, self._cancelling = task, task.cancelling()
        self.is_unwinding = True
        task.cancel(self._message)

    def _stop_deferring(self) -> None:
        if self._poll is not None and self._generator is not None:
            self._poll.cancel()
            self._poll = None
            _deferred[self._generator].remove(self)
            if not _deferred[self._generator]:
                del _deferred[self._generator]


@contextlib.asynccontextmanager
async def time_limit(timing: Timing, timeout: float | None, late: Callable[[], Exception]) -> AsyncIterator[None]:
    """Cancels the `async with` block if it runs longer than the timeout in seconds, and then raises the exception returned by `late()`. The
    block must not contain a `yield`.
    """
    if timeout is None:
        yield
        return
    cancellation = BlockCancellation(may_yield=False)
    timer = timing.call_later(to_ms(timeout, "timeout"), cancellation.interrupt)
    try:
        yield
    except BaseException as error:
        if cancellation.end(error):
            raise late() from None
        raise
    finally:
        timer.cancel()
    cancellation.end(None)


async def resumed() -> None:
    """Delivers a deferred cancellation at once, without polling. An async generator may await this after each `yield`."""
    if _deferred and (waiting := _deferred.get(sys._getframe(1))) and (task := asyncio.current_task()) is not None:
        waiting[0]._cancel(task)
        await asyncio.sleep(0)


def watch_stream() -> StreamWatch:
    """Watches the async generator, if there is one, that contains the `async with` block that is being entered."""
    task = asyncio.current_task()
    return StreamWatch(is_stream=task is not None and _enclosing_generator(task) is not None)


def _enclosing_generator(task: asyncio.Task[object]) -> FrameType | None:
    """Returns the innermost async generator frame of the running task. Generators that implement context managers are ignored."""
    frame: FrameType | None = sys._getframe(2)
    root = getattr(task.get_coro(), "cr_frame", None)
    while frame is not None and frame is not root:
        caller = frame.f_back
        if frame.f_code.co_flags & CO_ASYNC_GENERATOR and not _drives_context_manager(caller):
            return frame
        frame = caller
    return None


def _drives_context_manager(frame: FrameType | None) -> bool:
    """Returns True if the frame is contextlib code that is entering a generator, either directly or through this package's decorators."""
    while frame is not None and frame.f_globals.get("__name__", "").startswith("quorate.primitives."):
        frame = frame.f_back
    return frame is not None and frame.f_globals is _CONTEXTLIB and frame.f_code.co_name in ("__enter__", "__aenter__")


def _is_awaiting(generator: FrameType) -> bool:
    """Returns whether a suspended generator is at an `await`, as shown by the next RESUME instruction (see the `dis` module)."""
    code, offset = generator.f_code.co_code, generator.f_lasti
    if code[offset] == opmap["YIELD_VALUE"]:
        offset += 2
    return code[offset] == opmap["RESUME"] and code[offset + 1] & 3 == 3


def _awaits(task: asyncio.Task[object], generator: FrameType) -> bool:
    """Returns True if a suspended task is awaiting the generator, directly or indirectly."""
    awaited: object = None if task.done() else task.get_coro()
    while awaited is not None:
        if isinstance(awaited, CoroutineType):
            awaited = awaited.cr_await
        elif isinstance(awaited, GeneratorType):
            awaited = awaited.gi_yieldfrom
        elif isinstance(awaited, AsyncGeneratorType):
            if awaited.ag_frame is generator:
                return True
            awaited = awaited.ag_await
        else:
            awaited = next(iter(gc.get_referents(awaited)), None) if type(awaited).__name__ in WRAPPER_TYPES else None
    return False
