"""The lock that protects the in-process state of circuit breakers, bulkheads, throttles, retry budgets and load balancers.

It is one reentrant lock for all of them, because the garbage collector can close a generator, and so leave a block of any of them, while
the thread is inside another. Separate locks could then deadlock. Nothing waits, logs or does I/O while it holds the lock.
"""

import os
from collections import deque
from collections.abc import Iterator
from threading import RLock
from typing import TypeVar

T = TypeVar("T")

STATE_LOCK = RLock()

# A forked child must inherit neither a half-finished change nor a lock whose owner does not exist in the child.
os.register_at_fork(before=STATE_LOCK.acquire, after_in_parent=STATE_LOCK.release, after_in_child=STATE_LOCK.release)


def drained(items: deque[T]) -> Iterator[T]:
    """Removes and yields the items from the left. Several threads may do so at once, without the lock."""
    while True:
        try:
            item = items.popleft()
        except IndexError:
            return
        yield item
