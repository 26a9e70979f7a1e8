"""Long computations, written as generators that yield whenever other work should run."""

from collections.abc import Generator
from typing import Any, TypeGuard

type Steps[T] = Generator[None, None, T]
"""A computation that does less than a millisecond of work between two yields, and returns its result."""


def is_steps(started: object) -> TypeGuard[Steps[Any]]:
    """Returns True for a computation, and False for a result. A compiled generator is not an instance of `types.GeneratorType`."""
    return isinstance(started, Generator)


def run_at_once[T](steps: Generator[object, None, T]) -> T:
    """Runs a computation without pausing, and returns its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def finished(started: bytes | Steps[bytes]) -> bytes:
    """Returns a result that is either ready or needs further steps."""
    return started if isinstance(started, bytes) else run_at_once(started)
