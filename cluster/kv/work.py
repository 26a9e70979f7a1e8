"""Divides the work of a request into steps, between which the event loop can run.

The evaluator and the range reader are generators that yield the effort of each small piece of work, in approximate microseconds. Efforts
and batch sizes only decide when to pause. They never affect a result, so they can differ between replicas.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice

from quorate.steps import Steps

STEP_EFFORT = 500
"""The work between two pauses."""
OPERATION_EFFORT = 5
"""The fixed effort of one condition or operation."""
BYTES_PER_EFFORT = 2_048
BATCH_KEYS = 250
"""The number of keys or changes in one piece of work."""

type Work[T] = Generator[int, None, T]
"""A computation that yields the effort of each piece, and returns its result."""


def batches[T](items: Iterable[T], size: int = 0) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, size or BATCH_KEYS)):
        yield batch


def one_step[T](work: Work[T]) -> T | None:
    """Advances a computation by one step. Returns its result, or None if it has more to do."""
    effort = 0
    try:
        while effort < STEP_EFFORT:
            effort += next(work)
    except StopIteration as end:
        result: T = end.value
        return result
    return None


def in_steps[T](work: Work[T], before_pause: Callable[[], None] = lambda: None) -> Steps[T]:
    while (result := one_step(work)) is None:
        before_pause()
        yield
    return result
