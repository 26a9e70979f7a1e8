"""Reduces the CPU time that Quorate's own processes spend on imports. A program that embeds Quorate is never affected.

Imports create many objects and almost no garbage, so the garbage collector is paused while modules are imported. The objects are then
frozen with `gc.freeze`, so that later collections, including those at exit, do not traverse them.
"""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_is_paused = False


def pause_garbage_collection() -> None:
    """Disables the garbage collector until `resume_garbage_collection` is called."""
    global _is_paused
    _is_paused = gc.isenabled()
    gc.disable()


def resume_garbage_collection() -> None:
    """Freezes the existing objects and enables the collector again. Does nothing unless `pause_garbage_collection` disabled it."""
    global _is_paused
    if _is_paused:
        _is_paused = False
        gc.freeze()
        gc.enable()


@contextmanager
def hiding_module(name: str) -> Iterator[None]:
    """Makes imports of the module `name` fail within the `with` block, so that a library skips an optional dependency."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]  # The import system's documented marker for a missing module.
    try:
        yield
    finally:
        del sys.modules[name]
