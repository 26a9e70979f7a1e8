"""Notices that a `with` statement has ended although its `__exit__` method has not finished.

A signal handler can raise an exception before the first statement of `__exit__`, where no `try` statement can catch it. A block in the
thread's shared channel would then stay open, and the thread's later transactions would be nested in it and never commit. A lock would
be renewed forever. This happens whenever the signal arrives during a final operator that runs in C, as in `return a @ b`.

Invariant: a `with` statement looks up `__exit__` before it calls `__enter__`, and holds the only reference to the result until it ends.
Other code can also look the method up and discard it, so a block is left only if the method has been called.

Relies on internals of Python: see integrations/sync/bridge/calls.py.
"""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache, partial
from operator import methodcaller
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from quorate.errors import QuorateError
from quorate.sync.bridge.calls import Block

_latest_exit: ContextVar[weakref.ref[partial[None]] | None] = ContextVar("quorate_latest_exit", default=None)
"""The `guarded` method that this thread looked up last, which belongs to the `with` statement that is being entered."""

_counted = lru_cache(maxsize=0)
"""A decorator that caches nothing, but counts calls in C, before a signal handler can run."""


def _after_last_call(bound: partial[None], clean_up: Callable[[], object]) -> object:
    """Returns a weak reference that calls `clean_up` when a `_counted` method is discarded, if it was called in the meantime."""
    counts = cast(Any, bound.func).cache_info
    before = counts()
    return weakref.ref(bound, lambda _: counts() != before and clean_up())


class GuardedBlock(ABC):
    """The base class of a context manager whose `Block` must not outlive its `with` statement."""

    _block: Block | None = None
    """The block, which `__enter__` must assign before it enters the block."""
    _statement: object = None
    """A weak reference to the `__exit__` method that the `with` statement holds."""

    @abstractmethod
    def _leave(self, block: Block, error: BaseException | None) -> None:
        """Leaves the block with the exception that its body raised, if any."""

    def _clean_up(self) -> None:
        """Leaves the block as a cancelled task would, unless it has been left already."""
        if self._block is not None:
            self._block.abandon()

    def _end_statement(self) -> None:
        self._clean_up()
        self._statement = None  # This comes last, so that an interruption of the cleanup causes another attempt.

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._block is not None, "__exit__ is called after __enter__"
        try:
            self._leave(self._block, error)
        finally:
            self._end_statement()


class _WatchedExit:
    """The descriptor of `GuardedBlock.__exit__`."""

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, manager: GuardedBlock | None, owner: Any = None) -> Callable[..., None]:
        if manager is None:
            return self._method
        bound = partial(_counted(self._method), manager)  # CPython would release a bound method before calling it.
        if manager._block is None:
            manager._statement = _after_last_call(bound, manager._end_statement)
        return bound


if not TYPE_CHECKING:
    GuardedBlock.__exit__ = _WatchedExit(GuardedBlock.__exit__)


class _SharedExit(_WatchedExit):
    """The descriptor of an `__exit__` method whose object can be in several `with` statements at once."""

    def __get__(self, manager: object, owner: Any = None) -> Callable[..., None]:
        if manager is None:
            _latest_exit.set(None)  # An exit stack looks the method up in the class.
            return self._method
        bound = partial(_counted(self.__exit__), manager, [])
        _latest_exit.set(weakref.ref(bound))
        return bound

    def __exit__(self, manager: object, finalizers: list[object], *outcome: object, **named: object) -> None:
        try:
            self._method(manager, *outcome, **named)  # `Blocks` skips this method because of its name.
        except QuorateError:
            finalizers.clear()  # The method has left a block. If the method was stored for later, the finalizer belongs to another one.
            raise
        finalizers.clear()


def guarded[F: Callable[..., None]](method: F) -> F:
    """Decorates an `__exit__` method, so that `__enter__` can call `on_missed_exit`."""
    return cast(F, _SharedExit(method))


def on_missed_exit(manager: object, clean_up: Callable[[], object]) -> None:
    """Calls an idempotent function at the end of the `with` statement that is being entered, unless `__exit__` has returned."""
    if (latest := _latest_exit.get()) and (bound := latest()) and bound.args[0] is manager and not bound.args[1]:
        # Only the statement refers to the finalizer, so the garbage collector does not call it before closing a generator.
        bound.args[1].append(_after_last_call(bound, clean_up))


class _PreparedExit(property):
    """The descriptor of `HeldBlock.__exit__`. Its lookup runs no Python code, where a signal handler could raise before `__enter__`."""

    def __call__(self, manager: HeldBlock, *outcome: Any) -> None:
        manager._exit(*outcome)  # An exit stack looks the method up in the class.


class HeldBlock(ABC):
    """The base class of a context manager that holds something before its only `with` statement, such as a job."""

    def _prepare_exit(self) -> None:
        """Creates the method that the first lookup of `__exit__` takes over. The constructor must call this method."""
        first = partial(_counted(_SharedExit(type(self)._exit).__exit__), self, [])
        self._first_exit, self._untaken = weakref.ref(first), {"exit": first}
        self._take_exit = partial(self._untaken.pop, "exit", self._exit)

    def _on_missed_exit(self, clean_up: Callable[[], object]) -> None:
        if not self._untaken:
            _latest_exit.set(self._first_exit)
            on_missed_exit(self, clean_up)

    @abstractmethod
    def _exit(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Does the work of `__exit__`."""

    if TYPE_CHECKING:

        def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None: ...
    else:
        __exit__ = _PreparedExit(methodcaller("_take_exit"))
