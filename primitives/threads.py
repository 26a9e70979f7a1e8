"""The lock that protects the in-process state of circuit breakers, bulkheads, throttles, retry budgets and load balancers.

All of these objects share one reentrant lock. The garbage collector can close a generator at any time, and thereby exit one object's `with`
block while the thread is running another object's code. Separate locks could then deadlock. Code that holds the lock never waits, logs or
performs I/O.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from random import SystemRandom
from threading import RLock

from quorate.forks import register_at_fork

STATE_LOCK = RLock()


def _release_in_child() -> None:
    with suppress(RuntimeError):  # Some versions of uWSGI run only the child's hooks.
        STATE_LOCK.release()


# A forked child must inherit neither a half-finished change nor a lock whose owner does not exist in the child.
register_at_fork(before=STATE_LOCK.acquire, after_in_parent=STATE_LOCK.release, after_in_child=_release_in_child)


class ForkSafeRandom(SystemRandom):
    """A random number generator without state, so that forked workers never draw the same numbers. It can be copied and pickled."""

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return ForkSafeRandom, ()


def drained[T](items: deque[T]) -> Iterator[T]:
    """Removes and yields the items of a deque, oldest first. Several threads can drain the same deque at once without holding
    STATE_LOCK.
    """
    while True:
        try:
            item = items.popleft()
        except IndexError:
            return
        yield item
