"""Tells the exceptions that interrupt an application's function, such as Celery's soft time limit, from the function's own failures.

Quorate retries a function that has failed. An interruption is meant for the function's caller instead, and is raised only once, so a retry
would lose it. Exceptions that do not derive from `Exception`, such as KeyboardInterrupt and `gevent.Timeout`, are never caught in the first
place.

Invariant: signal handlers are wrapped only while a function is being watched, and a wrapper changes nothing about what its handler does.

Relies on internals of Python: wrapping the application's signal handlers while its code runs. This tells an interruption from the code's
own failure. Tested by tests/integration/primitives/test_endings.py.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType, TracebackType

from quorate.platforms import existing_signals
from quorate.tasks import cancellation_count

TIME_LIMITS = (("billiard.exceptions", "SoftTimeLimitExceeded"), ("rq.timeouts", "BaseTimeoutException"))
"""The modules and names of the time limits of Celery and RQ. They are recognized by class, because RQ can raise its limit without a signal.
"""
CAUSE_COUNT_MAX = 32
"""How far a chain of exceptions is searched for an interruption. Libraries wrap an error a few times, but a chain can also be a cycle."""
_MARK = "_quorate_is_interruption"

TIMER_SIGNALS = existing_signals("SIGALRM", "SIGVTALRM", "SIGPROF", "SIGXCPU")
SHUTDOWN_SIGNALS = existing_signals("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGBREAK")
STOP_SIGNALS = TIMER_SIGNALS + SHUTDOWN_SIGNALS
"""The signals with which programs limit or stop their work. An event loop has its own use for those that are not timers."""


def is_interruption(error: BaseException) -> bool:
    """Returns True if a time limit or a signal handler caused the error of a function that ran under `InterruptionWatch`."""
    return _MARK in vars(error) or any(isinstance(error, getattr(sys.modules.get(module), name, ())) for module, name in TIME_LIMITS)


def is_requested(cancellation: asyncio.CancelledError, earlier_count: int) -> bool:
    """Returns True if the calling task has been cancelled since its `cancellation_count()` was `earlier_count`.

    Otherwise, the code has only awaited another task that was cancelled, which is a failure like any other.
    """
    # The synchronous API leaves a block with a cancellation that was never raised.
    return cancellation.__traceback__ is None or cancellation_count() > earlier_count


def is_meant_for_program(error: BaseException) -> bool:
    """Returns True if an exception that is not an `Exception` may have come from a signal or from the end of the interpreter.

    Otherwise, the function has raised it, as a library that calls `sys.exit` does. Call this under `InterruptionWatch(SHUTDOWN_SIGNALS)`.
    """
    may_be_ctrl_c = isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return isinstance(error, GeneratorExit) or is_interruption(error) or (may_be_ctrl_c and _is_main_thread())


@contextmanager
def exits_as_errors() -> Iterator[None]:
    """Turns the `SystemExit` or similar exception of a function that runs in the background into a RuntimeError."""
    earlier_count = cancellation_count()
    try:
        with InterruptionWatch(SHUTDOWN_SIGNALS):
            yield
    except BaseException as error:
        is_cancelled = isinstance(error, asyncio.CancelledError) and is_requested(error, earlier_count)
        if isinstance(error, Exception) or is_cancelled or is_meant_for_program(error):
            raise
        raise RuntimeError(f"the function raised {error!r}") from error


def as_interruption(error: BaseException) -> BaseException:
    vars(error)[_MARK] = True
    return error


def _is_main_thread() -> bool:
    """Returns True in the main thread and in its greenlets, which gevent presents as separate threads."""
    main = threading.main_thread()
    return threading.current_thread() is main or threading.get_native_id() in (main.native_id, os.getpid())  # A fork changes the ID.


class InterruptionWatch:
    """Makes `is_interruption` recognize any exception of the `with` block once a handler of one of these signals has raised an exception.

    The block may have replaced the handler's exception with an unrelated one, so the chain of causes is not enough.
    """

    def __init__(self, signals: Sequence[int]) -> None:
        self._signals = set(signals)
        if "billiard.pool" in sys.modules:  # In a Celery worker, this signal is the soft time limit.
            self._signals.update(existing_signals("SIGUSR1"))
        self._handled_by_caller = sys.exception()
        self._watched: dict[_WatchedHandler, int] = {}

    def __enter__(self) -> None:
        if not _is_main_thread():  # Python runs signal handlers in no other thread.
            return
        try:
            for number in self._signals:
                if callable(handler := signal.getsignal(number)) and handler is not signal.default_int_handler:
                    each = handler if isinstance(handler, _WatchedHandler) else _WatchedHandler(number, handler)
                    self._watched[each] = each.raise_count
                    each.acquire()
        except BaseException:
            self._release()
            raise

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            if isinstance(error, Exception | SystemExit) and self._has_caused(error):
                as_interruption(error)
        finally:
            self._release()

    def _has_caused(self, error: BaseException | None) -> bool:
        for _ in range(CAUSE_COUNT_MAX):
            if error is None or error is self._handled_by_caller:  # The caller may be cleaning up after an earlier interruption.
                break
            if is_interruption(error):
                return True
            error = error.__cause__ or error.__context__
        return any(each.raise_count > count for each, count in self._watched.items())

    def _release(self) -> None:
        while self._watched:
            self._watched.popitem()[0].release()

    def __del__(self) -> None:
        # A handler's exception can prevent the call of `__exit__`, and even that of `__init__`.
        if hasattr(self, "_watched"):
            self._release()


class _WatchedHandler:
    """Stands in for a signal handler, and counts the exceptions that the handler raises. Overlapping blocks share one instance."""

    def __init__(self, number: int, handler: Callable[[int, FrameType | None], object]) -> None:
        self._number = number
        self._handler = handler
        self._block_count = 0
        self.raise_count = 0

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self._handler(number, frame)
        except BaseException as error:
            as_interruption(error)
            self.raise_count += 1
            raise

    def acquire(self) -> None:
        self._block_count += 1
        self._replace(self._handler, self)

    def release(self) -> None:
        self._block_count -= 1
        if self._block_count <= 0:
            self._replace(self, self._handler)

    def _replace(self, old: object, new: Callable[[int, FrameType | None], object]) -> None:
        if signal.getsignal(self._number) is old:  # The function may have installed another handler.
            with suppress(ValueError):  # A subinterpreter, as in mod_wsgi, cannot set handlers and never runs them.
                signal.signal(self._number, new)
