"""Passes coroutines from an application's thread to the background loop, and plain functions from the loop back to a thread.

Invariants:

- If an exception such as KeyboardInterrupt ends a thread's wait, the coroutine is cancelled. If it has succeeded all the same, its result
  is undone, so nothing is held that the thread does not know about.
- CPython runs signal handlers only when a function starts, a loop repeats or a C function returns. Between the end of a wait and the
  application's code, there is either no such point or a handler that undoes the result. Results are therefore wrapped on the loop.
- An interruption of a function that the waiting thread runs for the loop ends the wait too. The loop never sees it, so it cannot retry.
- An `async with` block is entered and left by the same task, because timeouts and cancellations belong to a task.
- A thread cannot be cancelled. A cancellation of its task stays pending, and takes effect at the thread's next call in that task.

Relies on internals of Python: where signal handlers run, when `with` releases `__exit__`, and that `lru_cache` counts calls in C. This
leaves nothing held after an interruption. Tested by tests/integration/sync/test_interrupts.py.
"""

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from queue import Empty
from typing import Any

from quorate import tracing
from quorate.errors import QuorateError, Unavailable
from quorate.interruptions import STOP_SIGNALS, InterruptionWatch, is_interruption, is_meant_for_program
from quorate.loops import running_loop
from quorate.primitives.streams import StreamWatch
from quorate.sync.bridge.runtime import Runtime, current_runtime
from quorate.sync.bridge.uwsgi import PausingLoop
from quorate.tasks import task_variables

type Work[T] = Callable[[], Awaitable[T]]
MakeError = Callable[[], BaseException]
OnInterrupt = Callable[[BaseException], object] | None

UNWIND_S = 2.0
"""How long a thread waits for cleanup after it was interrupted or its generator was closed. The cleanup itself has no such limit."""
INTERRUPT_CHECK_S = 0.25
"""The interval at which a waiting thread returns to the interpreter. Only then does it receive an exception that another thread has raised
in it, such as Dramatiq's time limit, or a signal on Windows.
"""

_caller: ContextVar[BridgedCall[Any] | None] = ContextVar("quorate_caller", default=None)
"""In a task, the call that the task is working on."""
_channel: ContextVar[Channel | None] = ContextVar("quorate_channel", default=None)
"""In a thread, the channel that `shared_channel` returns."""
task_variables.append(_caller)
_MISSING = sentinel("_MISSING")

worker_contexts: list[Callable[[], AbstractContextManager[object]]] = []
"""The context managers that are entered around each function in a worker thread. Django manages its connections in this way."""


def _cancelled() -> Exception:
    return Unavailable("the operation was cancelled, because its client or coordinator was closed")


def without_await(text: str) -> str:
    """Rewrites an error message or a docstring of the asyncio API for the synchronous API."""
    text = text.replace("async iterator", "iterator").replace("asynchronous iterator", "iterator")
    return text.replace("async with", "with").replace("async for", "for").replace("`await ", "`")


class BridgedCall[T]:
    """One coroutine that runs on the loop while a thread waits for it."""

    __slots__ = (
        "_callback",
        "_error",
        "_is_abandoned",
        "_is_done",
        "_is_served",
        "_mailbox",
        "_result",
        "_task",
        "_undo",
        "_work",
        "runtime",
    )

    def __init__(self, runtime: Runtime, work: Work[T], undo: Callable[[T], object] | None = None) -> None:
        self.runtime = runtime
        self._work = work
        self._undo = undo
        self._mailbox = runtime.threads.mailbox()
        self._task: asyncio.Task[object] | None = None
        self._callback: _Callback[Any] | None = None
        """The function that the waiting thread has been asked to run."""
        self._is_abandoned = self._is_done = False
        self._is_served = False
        """True if a thread runs the functions that this call offers. A thread that only waits briefly for cleanup does not."""
        self._error: BaseException | None = None
        self._result: T

    # In the thread

    def wait(
        self, start: Callable[[BridgedCall[T], str], object], cancelled: MakeError = _cancelled, on_interrupt: OnInterrupt = None
    ) -> T:
        """Calls `start` on the loop, with this call and a name for its task, and waits for the outcome.

        If an exception ends the wait, `on_interrupt` is called with it on the loop, before the coroutine is cancelled.
        """
        # Lock diagnostics identify a holder by its task's name, so all tasks of one thread have the same name.
        name = f"Thread-{threading.get_ident()}"
        try:
            self.runtime.loop.call_soon_threadsafe(self._start, start, name)
            while True:
                try:
                    callback = self._mailbox.get(timeout=INTERRUPT_CHECK_S)
                except Empty:
                    continue
                if callback is None:
                    break
                callback.run(is_in_caller=True)
            if isinstance(self.runtime.loop, PausingLoop):
                self.runtime.loop.wait_until_blocked()
        except BaseException as interruption:
            if not self.runtime.is_inherited:
                self.runtime.loop.call_soon_threadsafe(self._abandon, on_interrupt, interruption)
                self.wait_briefly()
            raise
        if self._error is None:
            return self._result
        error, self._error = self._error, None
        try:
            if isinstance(error, asyncio.CancelledError):
                self.runtime.check_not_exiting()
                raise cancelled() from error
            if isinstance(error, QuorateError):
                error.args = (without_await(error.message),)
            raise error
        finally:
            del error  # The traceback refers to this frame, and the cycle would keep the frame's variables alive.

    def wait_briefly(self) -> None:
        with suppress(Empty):
            while self._mailbox.get(timeout=UNWIND_S) is not None:
                pass

    # On the loop

    def _start(self, start: Callable[[BridgedCall[T], str], object], name: str) -> None:
        self._is_served = True
        start(self, name)

    def start_task(self, name: str) -> None:
        self.runtime.spawn(self.run(), name)

    async def run(self) -> None:
        self._task = asyncio.current_task()
        if self._is_abandoned:  # The work starts nevertheless, because it might be the cleanup of a block.
            self.runtime.loop.call_soon(self._cancel)
        token = _caller.set(self)
        try:
            self._result = await self._work()
        except BaseException as error:
            self._error = error
        _caller.reset(token)
        if self._task is None and (task := asyncio.current_task()) is not None:
            task.uncancel()  # `_cancel` has cancelled only this call. A channel's task continues with the next call.
        self._task, self._is_done = None, True
        self._finish()

    def _abandon(self, on_interrupt: OnInterrupt, interruption: BaseException) -> None:
        self._is_abandoned = True  # The rollback that `on_interrupt` starts must not offer its handlers to the thread that has left.
        if on_interrupt is not None:
            on_interrupt(interruption)
        if self._callback is not None:
            self._callback.finish(error=Unavailable("the function was interrupted in the thread that called it"))
        if self._is_done or not self._is_served:  # The thread may have been interrupted before it could start the call.
            self._finish()
        else:
            self._cancel()

    def _cancel(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()

    def _finish(self) -> None:
        if self._is_abandoned and self._undo is not None and hasattr(self, "_result"):
            self._undo(self._result)
        self._mailbox.put(None)

    def offer(self, callback: _Callback[Any]) -> bool:
        """Asks the waiting thread to run a function. Returns False if the thread has stopped waiting or is running another function."""
        is_busy = self._callback is not None and not self._callback.is_finished
        if not self._is_served or self._is_done or self._is_abandoned or is_busy:
            return False
        self._callback = callback
        self._mailbox.put(callback)
        return True


def run[T](work: Work[T], *, undo: Callable[[T], object] | None = None) -> T:
    """Runs a coroutine function in a new task, with a copy of the caller's context variables, and returns its result.

    If the caller is interrupted but the work succeeds, `undo` is called on the loop with the result.
    """
    runtime = current_runtime()
    runtime.prepare_call()
    return BridgedCall(runtime, work, undo).wait(BridgedCall.start_task)


def run_on_loop[T](function: Callable[[], T]) -> T:
    """Calls a plain function on the loop, because the function uses state that is not thread-safe."""

    async def work() -> T:
        return function()

    return run(work)


def run_release(runtime: Runtime, release: Work[object]) -> None:
    """Runs an idempotent coroutine function that releases something, except in a forked child, where the parent is the owner."""
    try:
        if not runtime.is_inherited:
            run(release)
    except BaseException:
        clean_up(runtime, release)  # The thread might have been interrupted before the release began.
        raise


def clean_up(runtime: Runtime, work: Work[object], channel: Channel | None = None) -> None:
    """Runs cleanup on behalf of a generator that is being closed, and ignores its outcome.

    The garbage collector can close a generator in any thread and at any point, so this function neither raises nor waits indefinitely.
    """
    if runtime.is_inherited or sys.is_finalizing():
        return
    call = BridgedCall(runtime, work)
    runtime.loop.call_soon_threadsafe(BridgedCall.start_task if channel is None else channel.receive, call, "cleanup")
    if running_loop() is None:
        call.wait_briefly()
        tracing.restore()  # Cleanup does not pass its context variables back to the thread.


class Channel:
    """Runs calls one after another in the same task, as if they were the statements of one coroutine.

    The task exists while a call is running or a `Block` is open. Context variables that the thread sets are visible to its calls, and
    variables that a call sets are visible to the thread.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.thread = threading.get_ident()
        self.blocks: list[Block] = []
        self._inbox: deque[BridgedCall[Any]] = deque()
        self._task: asyncio.Task[object] | None = None
        self._cancelling_before = 0
        self._wakeup: asyncio.Future[None] | None = None

    def run[T](self, work: Work[T], *, cancelled: MakeError = _cancelled, undo: Callable[[T], object] | None = None) -> T:
        """Runs a coroutine function in the channel's task. Raises `cancelled()` instead if the task has been cancelled."""

        async def unless_cancelled() -> T:
            if self.is_cancelled:
                raise asyncio.CancelledError
            return await work()

        return self.run_even_if_cancelled(unless_cancelled, cancelled=cancelled, undo=undo)

    def run_even_if_cancelled[T](
        self,
        work: Work[T],
        *,
        cancelled: MakeError = _cancelled,
        undo: Callable[[T], object] | None = None,
        on_interrupt: OnInterrupt = None,
    ) -> T:
        self.runtime.prepare_call()
        from_thread, from_task = copy_context(), []

        async def with_context() -> T:
            for variable, value in _differences(from_thread, copy_context()):
                variable.set(value)
            before = copy_context()
            try:
                return await work()
            finally:
                from_task.extend(_differences(copy_context(), before))

        try:
            return BridgedCall(self.runtime, with_context, undo).wait(self.receive, cancelled, on_interrupt)
        finally:
            for variable, value in from_task:
                variable.set(value)

    @property
    def is_cancelled(self) -> bool:
        return (task := self._task) is not None and task.cancelling() > self._cancelling_before

    # On the loop

    def receive(self, call: BridgedCall[Any], name: str) -> None:
        self._inbox.append(call)
        if self._task is None:
            self._task = self.runtime.spawn(self._serve_blocks(), name)
        self.wake()

    def wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def _serve_blocks(self) -> None:
        await self.serve(lambda: not self.blocks or self.runtime.is_exiting)
        while self.blocks:
            with suppress(Exception, asyncio.CancelledError):
                await self.blocks[-1].leave(asyncio.CancelledError())

    async def serve(self, is_finished: Callable[[], bool], on_cancel: Callable[[], object] | None = None) -> None:
        """Runs the channel's calls in the current task until `is_finished()` is true and no call is left."""
        if self._task is None:
            self._task = asyncio.current_task()
            self._cancelling_before = self._task.cancelling() if self._task is not None else 0
        try:
            while self._inbox or not is_finished():
                if self._inbox:
                    await self._inbox.popleft().run()
                    continue
                self._wakeup = self.runtime.loop.create_future()
                try:
                    await self._wakeup
                except asyncio.CancelledError:  # The task's `cancelling()` count remembers the cancellation.
                    if on_cancel is not None:
                        on_cancel()
        finally:
            self._task, self._cancelling_before = None, 0


def _differences(new: Context, old: Context) -> list[tuple[ContextVar[Any], object]]:
    """Returns the variables that have changed, except for the bridge's own, which describe one particular task or thread."""
    return [(each, value) for each, value in new.items() if old.get(each, _MISSING) is not value and each not in (_caller, _channel)]


def shared_channel() -> Channel:
    """Returns the calling thread's channel. It is for operations that must share a task, such as a transaction and its sessions."""
    channel = _channel.get()
    if channel is None or channel.thread != threading.get_ident() or channel.runtime.is_inherited:
        channel = Channel(current_runtime())
        _channel.set(channel)
    return channel


@contextmanager
def separate_channel() -> Iterator[None]:
    """Gives the calling thread another channel, which the timeouts of its open blocks do not cancel."""
    token = _channel.set(None)
    try:
        yield
    finally:
        with suppress(ValueError):  # A generator may be closed in another context.
            _channel.reset(token)


class Block:
    """An `async with` block that a thread enters and leaves.

    By default, the block has a task of its own, so a cancellation of the block, for example after a lost lock, disturbs no other call.
    """

    def __init__(self, channel: Channel | None = None, *, cancelled: MakeError = _cancelled, is_stream: bool = False) -> None:
        self._is_stream = is_stream
        self._channel = channel or Channel(current_runtime())
        self._cancelled = cancelled
        self._stack = AsyncExitStack()
        self._remaining: list[BaseException | None] = []
        """Receives the exception that remains after the exit. The stack must not raise it, because that fails for an immutable one."""

    @property
    def is_inherited(self) -> bool:
        """True in a forked child process. Leaving the block there has no effect, because the block is still open in the parent."""
        return self._channel.runtime.is_inherited

    def enter[T](self, manager: AbstractAsyncContextManager[T]) -> T:
        channel = self._channel

        async def enter() -> T:
            self._stack.push(partial(_intercept, self._remaining))
            value = await self._stack.enter_async_context(manager)
            if self._is_stream:
                self._stack.callback(StreamWatch(is_stream=True, run=channel.runtime.threads.start_worker).end)
            channel.blocks.append(self)
            return value

        def undo(_: T) -> None:
            channel.receive(BridgedCall(channel.runtime, partial(self.leave, asyncio.CancelledError())), "cleanup")

        try:
            return channel.run(enter, cancelled=self._cancelled, undo=undo)
        except BaseException:
            self.abandon()
            raise

    def abandon(self, error: Exception | None = None) -> None:
        """Leaves the block, by default as a cancelled task would, if an interruption of its entry or exit has left it open."""
        if self in self._channel.blocks:
            clean_up(self._channel.runtime, partial(self.leave, error or asyncio.CancelledError()), self._channel)

    def exit(self, error: BaseException | None, on_interrupt: OnInterrupt = None) -> bool:
        """Leaves the block with the exception that its body raised, if any. Returns True if that exception is to be suppressed."""
        runtime, leave = self._channel.runtime, partial(self.leave, error)
        if isinstance(error, GeneratorExit) or runtime.is_inherited or sys.is_finalizing():
            clean_up(runtime, leave, self._channel)
            return False
        try:
            return self._channel.run_even_if_cancelled(leave, cancelled=self._cancelled, on_interrupt=on_interrupt)
        except BaseException as raised:
            self.abandon()
            is_from_bridge = isinstance(raised, QuorateError | TimeoutError) and isinstance(raised.__cause__, asyncio.CancelledError)
            if is_from_bridge and (error is not None or not self._channel.blocks):
                raised.__cause__ = error  # The cancellation is a detail of the bridge, which would only lengthen the traceback.
            raise

    async def leave(self, error: BaseException | None) -> bool:
        if self not in self._channel.blocks:  # The block was left at interpreter exit.
            if error is None:
                raise asyncio.CancelledError
            return False
        self._channel.blocks.remove(self)
        passed = error
        if self._channel.is_cancelled and (error is None or isinstance(error.__cause__, asyncio.CancelledError)):
            passed = asyncio.CancelledError()  # In a task, the body would have ended with this exception.
        await self._stack.__aexit__(*((None, None, None) if passed is None else (type(passed), passed, passed.__traceback__)))
        remaining = self._remaining.pop()
        # If an enclosing block was cancelled, the code after this block must not run.
        if remaining is not None and (remaining is not passed or error is None):
            raise remaining
        return passed is not None and remaining is None


def _intercept(errors: list[BaseException | None], kind: object, error: BaseException | None, trace: object) -> bool:
    errors.append(error)
    return True


contains_exits = ContextVar("quorate_contains_exits", default=False)
"""True in a thread that Quorate has started. There, a callback's `SystemExit` is its failure, and does not interrupt the waiting call."""


class _Callback[T]:
    """A plain function that a task has asked a thread to run."""

    def __init__(self, function: Callable[[], T]) -> None:
        self.channel = Channel(current_runtime())
        self.is_finished = False
        self.error: BaseException | None = None
        self.result: T
        self.contexts: Sequence[Callable[[], AbstractContextManager[object]]] = ()
        self._function = function
        self.context = copy_context()

    def run(self, *, is_in_caller: bool) -> None:
        """Runs the function in the calling thread. In the thread that is waiting for the task, an interruption propagates."""
        error: BaseException | None = None
        try:
            with InterruptionWatch(STOP_SIGNALS):
                try:
                    self.result = self.context.run(self._call)
                except Exception as raised:
                    error = raised
                    raise
        except BaseException as raised:
            # A signal handler can also raise before it is watched, or after. That exception does not come from the function.
            is_contained = contains_exits.get() and not is_meant_for_program(raised)
            if is_in_caller and not is_contained and (raised is not error or is_interruption(raised)):
                raise
            error = raised
        if not self.channel.runtime.is_inherited:
            self.channel.runtime.loop.call_soon_threadsafe(self.finish, error)

    def _call(self) -> T:
        self.channel.thread = threading.get_ident()
        _channel.set(self.channel)
        with ExitStack() as entered:
            for context in self.contexts:
                entered.enter_context(context())
            return self._function()

    def finish(self, error: BaseException | None) -> None:
        if not self.is_finished:
            self.is_finished, self.error = True, error
            self.channel.wake()


async def call_in_thread[T](function: Callable[[], T], *, in_worker: bool = False, on_cancel: Callable[[], object] | None = None) -> T:
    """Runs a plain function outside the loop, with a copy of the task's context variables, and returns its result.

    The function runs in the application's thread that is waiting for this task, if there is one and `in_worker` is false. Otherwise, it
    runs in a worker thread. The function's calls through `shared_channel` run in the current task.

    A cancellation propagates only after the function has returned. `on_cancel` is called at once, and can ask the function to return.
    """
    callback, caller, task = _Callback(function), _caller.get(), asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    cancelling_before = task.cancelling()
    if in_worker or caller is None or not caller.offer(callback):
        callback.contexts = worker_contexts
        callback.channel.runtime.threads.start_worker(partial(callback.run, is_in_caller=False))
    before = copy_context()
    await callback.channel.serve(lambda: callback.is_finished, on_cancel)
    for variable, value in _differences(copy_context(), before):  # The task has the variables of the function's last call, not of its end.
        variable.set(callback.context.get(variable, value))
    if task.cancelling() > cancelling_before:
        raise asyncio.CancelledError from callback.error
    if callback.error is not None:
        raise callback.error
    return callback.result
