"""What a forked child must not use: connections, sessions, leases and child processes that belong to its parent.

Each object that holds such a thing is called once in the child, before any other code runs there, so that nothing has to compare
process ids on every use.
"""

import os
from contextlib import ExitStack
from typing import Protocol
from weakref import WeakSet


class Forkable(Protocol):
    def _on_forked(self) -> None:
        """This is a forked child, and the object a copy of the parent's."""


_copied: WeakSet[Forkable] = WeakSet()


def call_in_forked_child(owner: Forkable) -> None:
    """Call `owner._on_forked()` in every child that is forked from now on, for as long as the object is alive."""
    _copied.add(owner)


def _call_all() -> None:
    with ExitStack() as calls:  # calls all of them, even if one raises
        for owner in list(_copied):
            calls.callback(owner._on_forked)


os.register_at_fork(after_in_child=_call_all)
