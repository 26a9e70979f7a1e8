"""Notices that a `with` statement has ended although its `__exit__` method has not finished.

A signal handler can raise an exception before the first statement of `__exit__`, where no `try` statement can catch it. A block in the
thread's shared channel would then stay open, and the thread's later transactions would be nested in it and never commit.

Invariant: a `with` statement looks up `__exit__` before it calls `__enter__`, and holds the only reference to the result until it ends.
"""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from quorate.sync.bridge.calls import Block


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

    def _end_statement(self, _: object = None) -> None:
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
        bound = partial(self._method, manager)  # CPython would release a bound method before calling it.
        if manager._block is None:
            manager._statement = weakref.ref(bound, manager._end_statement)
        return bound


if not TYPE_CHECKING:
    GuardedBlock.__exit__ = _WatchedExit(GuardedBlock.__exit__)
