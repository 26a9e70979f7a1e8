"""Notifies objects after a fork, so that the child does not use its parent's connections, sessions, leases or child processes.

The `_on_forked` method of each registered object is called once in the child, before any other code runs there. This avoids comparing
process IDs on every use of such a resource.
"""

import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Protocol, TypedDict, Unpack
from weakref import WeakSet


class _Hooks(TypedDict, total=False):
    before: Callable[[], object]
    after_in_parent: Callable[[], object]
    after_in_child: Callable[[], object]


class Forkable(Protocol):
    def _on_forked(self) -> None:
        """Handles a fork. It is called in the child process, where this object is a copy of the parent's object."""


_registered: WeakSet[Forkable] = WeakSet()


def register_at_fork(**hooks: Unpack[_Hooks]) -> None:
    """Calls `os.register_at_fork`, except on Windows, where processes cannot fork and that function does not exist."""
    if register := getattr(os, "register_at_fork", None):
        register(**hooks)


def call_in_forked_child(owner: Forkable) -> None:
    """Registers `owner._on_forked()` to be called in every child that is forked while `owner` is alive."""
    _registered.add(owner)


def _call_all() -> None:
    with ExitStack() as calls:  # ExitStack runs every callback, even if one of them raises.
        for owner in list(_registered):
            calls.callback(owner._on_forked)


register_at_fork(after_in_child=_call_all)
