"""The background event loop of the synchronous API. Each process has one, and starts it on first use.

Invariants:

- A forked child never runs, cancels or finalizes anything that belongs to its parent's loop. It gets a new `Runtime`.
- The cleanup at interpreter exit is bounded, whatever the state of the cluster or of the application's threads.

Relies on internals of Python: when `atexit` releases its handlers, and `multiprocessing.util.Finalize`. This cleans up after all other exit
handlers. Tested by tests/full/sync/test_exit.py and tests/full/sync/test_forks.py.
"""

import asyncio
import atexit
import codecs
import sys
import threading
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from enum import Enum, auto
from queue import Empty
lazy from multiprocessing.util import Finalize

import quorate.primitives.threads  # noqa: F401  # Its fork hook takes a lock that the loop needs, so it must be registered before ours.
from quorate.clock import adopt
from quorate.errors import BadRequest, Unavailable
from quorate.forks import after_fork, detect_fork, register_at_fork
from quorate.interruptions import as_interruption
from quorate.loops import running_loop
from quorate.sync.bridge.forking import pause_loop, resume_loop
from quorate.sync.bridge.threads import SystemThreads, threads_in_use
from quorate.tasks import BackgroundTasks

EXIT_STAGE_S = 1.5
"""The time limit of each `ExitStage`. A healthy cluster needs milliseconds, and anything that is not released expires after its TTL."""


class ExitStage(Enum):
    """The stages of the cleanup at interpreter exit, in order. Each stage still needs what the later stages close."""

    WORK = auto()
    """Waits are cancelled, open `with` blocks are left, and locks are released."""
    SERVICES = auto()
    CONNECTIONS = auto()


class Runtime:
    """The event loop and the threads of one process."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        """The lock under which asyncio objects are constructed, because their constructors share state through the client."""
        self.is_exiting = self.has_leases = False
        self.loop: asyncio.AbstractEventLoop
        self.threads: SystemThreads
        self._started_with: type[SystemThreads] | None = None
        self._tasks = BackgroundTasks()
        self.spawn = self._tasks.spawn
        """Starts a task that is cancelled at interpreter exit. This function must be called on the loop."""
        self._closers: dict[ExitStage, dict[object, Callable[[], Awaitable[object]]]] = {stage: {} for stage in ExitStage}

    @property
    def is_inherited(self) -> bool:
        """True in a forked child process, where this runtime's loop does not run."""
        return self is not current_runtime()

    def prepare_call(self) -> None:
        """Starts the loop if necessary. Raises an error if the calling thread cannot wait for the loop."""
        if running_loop() is not None:
            raise BadRequest(
                "quorate.sync would block the event loop that is running in this thread; use the asyncio API instead "
                "(`from quorate import connect, Lock`), or make this call in another thread with `asyncio.to_thread`"
            )
        if self.is_exiting or sys.is_finalizing():
            self.check_not_exiting()
        if self._started_with is not threads_in_use():
            self._start()

    def check_not_exiting(self) -> None:
        """Ends a daemon thread that calls Quorate while the interpreter exits."""
        if sys.is_finalizing():
            raise Unavailable("quorate.sync cannot be used while the interpreter is shutting down")
        if self.is_exiting and threading.current_thread() is not threading.main_thread():
            raise as_interruption(SystemExit())  # The threading module ignores it, so the thread ends without a traceback.

    def _start(self) -> None:
        with self.lock:
            kind = threads_in_use()
            if self._started_with is None:
                codecs.lookup("idna")  # Otherwise `getaddrinfo` imports this codec, also in threads that a fork does not pause.
                self.threads = kind()
                self.loop = self.threads.start_loop(self._is_idle)
                adopt(self.loop)
                self.loop.set_default_executor(_Executor(self))
                self._started_with = kind
                _exit_with_multiprocessing(self)
            elif self._started_with is not kind:
                raise BadRequest(
                    "gevent patched this process after quorate.sync had started its thread; call gevent.monkey.patch_all() before the "
                    "first Quorate call"
                )

    def _is_idle(self) -> bool:
        """Returns True if the application neither waits for the loop nor holds anything that the loop must keep alive."""
        return not (
            self._tasks.running or self.has_leases or self.is_exiting or self._closers[ExitStage.WORK] or self._closers[ExitStage.SERVICES]
        )

    def close_at_exit(self, stage: ExitStage, key: object, close: Callable[[], Awaitable[object]]) -> None:
        """Registers a coroutine function that runs at interpreter exit, unless `forget` is called with the same key."""
        self._closers[stage][key] = close

    def forget(self, key: object) -> None:
        for closers in self._closers.values():
            closers.pop(key, None)

    def close_soon(self, keys: Collection[object]) -> None:
        """Runs the functions that are registered with these keys now instead of at exit, stage by stage, without waiting for them."""
        closes = [close for closers in self._closers.values() for key in keys if (close := closers.pop(key, None)) is not None]

        async def close_in_order() -> None:
            for close in closes:
                await _close_quietly(close)

        if closes and self._started_with is not None:
            self.loop.call_soon_threadsafe(lambda: self.spawn(close_in_order()), context=Context())

    def _on_exit(self) -> None:
        if self._started_with is None:
            return
        self.is_exiting = True
        finished = self.threads.mailbox()
        asyncio.run_coroutine_threadsafe(self._close_all(), self.loop).add_done_callback(finished.put)
        with suppress(Empty, KeyboardInterrupt):
            finished.get(timeout=EXIT_STAGE_S * (len(ExitStage) + 1))

    async def _close_all(self) -> None:
        unwinding = set(self._tasks.running)
        for task in unwinding:
            task.cancel()
        for stage in ExitStage:
            unwinding.update(self.spawn(_close_quietly(close)) for close in list(self._closers[stage].values()))
            if unwinding:
                await asyncio.wait(unwinding, timeout=EXIT_STAGE_S)
            unwinding.clear()

    def _before_fork(self) -> None:
        """Pauses the loop and acquires the lock. A child that is forked during an import would wait for that import forever."""
        self.lock.acquire()
        if self._started_with is not None and running_loop() is not self.loop and not sys.is_finalizing():
            self.lock.release()  # The loop's current callback may need the lock.
            try:
                pause_loop(self.loop, self.threads)
            finally:
                self.lock.acquire()

    def _after_fork_in_parent(self) -> None:
        self.lock.release()
        resume_loop()

    def _leave_to_parent(self) -> None:
        """Keeps the parent's tasks from being garbage-collected in a forked child, which would run their cleanup code.

        This object itself is never collected in the child: the stack of the parent's loop thread still refers to the loop, whose executor
        refers to this object.
        """
        if self._started_with is not None:
            self._inherited_tasks = asyncio.all_tasks(self.loop)


async def _close_quietly(close: Callable[[], Awaitable[object]]) -> None:
    with suppress(Exception):
        await close()


class _Executor(ThreadPoolExecutor):
    """The loop's default executor. The standard executor rejects work once the main thread has ended, even if other threads still run."""

    def __init__(self, runtime: Runtime) -> None:
        super().__init__()
        self._runtime = runtime

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        self._runtime.threads.start_worker(run)
        return future


_current = Runtime()


def current_runtime() -> Runtime:
    """Returns the runtime of this process."""
    detect_fork()
    return _current


def _on_forked() -> None:
    global _current
    parent, _current = _current, Runtime()
    parent._leave_to_parent()


class _LastExitHandler:
    """Cleans up after all other exit handlers, which can therefore use their locks and clients whenever they were registered.

    `atexit` calls its handlers in reverse order of registration, and drops its references to them after the last call.
    """

    _is_called = False

    def __call__(self) -> None:
        self._is_called = True

    def __del__(self) -> None:
        if self._is_called:
            current_runtime()._on_exit()


def _exit_with_multiprocessing(runtime: Runtime) -> None:
    """Arranges the cleanup in a process that `multiprocessing` has forked, because such a process skips the exit handlers."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or multiprocessing.parent_process() is None or multiprocessing.get_start_method(allow_none=True) == "spawn":
        return
    Finalize(None, runtime._on_exit, exitpriority=0)  # Finalizers run once the other threads have ended.


register_at_fork(before=lambda: current_runtime()._before_fork(), after_in_parent=lambda: _current._after_fork_in_parent())
after_fork(_on_forked)
atexit.register(_LastExitHandler())
