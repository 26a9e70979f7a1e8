"""A bulkhead limits the number of concurrent calls, so that one slow dependency cannot use up all connections, tasks and memory.

Invariant: whenever STATE_LOCK is not held, a call is waiting only if every slot is taken. A new call therefore never overtakes a waiter.
"""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass
from types import TracebackType

from quorate.forks import call_in_forked_child
from quorate.inputs.arguments import check_integer, check_name
from quorate.primitives.blocks import is_entered_by_generator
from quorate.primitives.decorators import BlockPolicy
from quorate.primitives.endings import mark_never_sent
from quorate.primitives.errors import BulkheadFull
from quorate.primitives.events import call_in_loop
from quorate.primitives.streams import collect_abandoned_streams
from quorate.primitives.threads import STATE_LOCK

CLOSING_TURN_COUNT = 3
"""The number of event loop iterations that asyncio needs to close a garbage-collected async generator.

The first iteration schedules the task that closes the generator, the second starts that task, and the third runs it.
"""


@dataclass(slots=True, eq=False)
class Waiter:
    """A call that is waiting for a free slot in the bulkhead."""

    woken: asyncio.Future[None]
    has_slot: bool = False

    def wake(self) -> None:
        if not self.woken.done():
            self.woken.set_result(None)


class Bulkhead(BlockPolicy):
    """A bulkhead, which limits the number of concurrent calls so that one slow dependency cannot exhaust a process's resources.

    Use it as a decorator, or in an `async with` or `with` statement. Threads and event loops can share a bulkhead.

    Args:
        name: The name of the bulkhead, for errors. The default is the name of the first decorated function.
        concurrency: The maximum number of concurrent calls.
        queue: The maximum number of further calls that wait for a slot, in order of arrival. The default is `concurrency`. Synchronous
            callers never wait.

    Raises:
        BadRequest: An argument is out of range.
        BulkheadFull: A protected call finds no free slot and cannot be queued.

    Example:
        ```python
        @Bulkhead("billing", concurrency=10)
        async def price(item: str) -> int: ...
        ```
    """

    def __init__(self, name: str = "", *, concurrency: int, queue: int | None = None) -> None:
        check_name(name)
        check_integer(concurrency, "concurrency", minimum=1)
        if queue is not None:
            check_integer(queue, "queue")
        self.name = name
        self._concurrency = concurrency
        self._queue = concurrency if queue is None else queue
        self._in_flight = 0
        self._waiting: OrderedDict[Waiter, None] = OrderedDict()
        self._has_streams = False
        """True once the bulkhead has been entered from inside a generator."""
        call_in_forked_child(self, only_at_once=True)

    def __repr__(self) -> str:
        return f"<Bulkhead {self.name} {self._in_flight} of {self._concurrency} calls, {len(self._waiting)} of {self._queue} waiting>"

    def __enter__(self) -> Bulkhead:
        if not self._has_streams:
            self._has_streams |= is_entered_by_generator()
        elif self._in_flight >= self._concurrency:
            collect_abandoned_streams()
        with STATE_LOCK:
            if self._in_flight >= self._concurrency:
                raise self._full()
            self._in_flight += 1
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        with STATE_LOCK:
            if self._in_flight:  # A block that began before a fork holds no slot in the child.
                self._in_flight -= 1
            if self._waiting:
                self._admit_waiters()

    async def __aenter__(self) -> Bulkhead:
        if not self._has_streams:
            self._has_streams |= is_entered_by_generator()
        elif self._in_flight >= self._concurrency and collect_abandoned_streams() and not self._queue:
            for _ in range(CLOSING_TURN_COUNT):
                await asyncio.sleep(0)
        with STATE_LOCK:
            if self._in_flight < self._concurrency:
                self._in_flight += 1
                return self
            if len(self._waiting) >= self._queue:
                raise self._full()
            waiter = Waiter(asyncio.get_running_loop().create_future())
            self._waiting[waiter] = None
            self._admit_waiters()  # The allocations above may have run the garbage collector, and that may have freed a slot.
        try:
            await waiter.woken
        except BaseException as error:  # The task was cancelled, or destroyed together with its event loop.
            with STATE_LOCK:
                self._waiting.pop(waiter, None)
                if waiter.has_slot:
                    self.__exit__(None, None, None)
            mark_never_sent(error)
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.__exit__(kind, error, trace)

    def _admit_waiters(self) -> None:
        while self._waiting and self._in_flight < self._concurrency:
            self._in_flight += 1
            waiter, _ = self._waiting.popitem(last=False)
            waiter.has_slot = not waiter.woken.done() and call_in_loop(waiter.woken.get_loop(), waiter.wake)
            if not waiter.has_slot:
                self._in_flight -= 1

    def _full(self) -> BulkheadFull:
        return BulkheadFull(f"{self.name} is full: {self._in_flight} in flight, {len(self._waiting)} waiting")

    def _on_forked(self) -> None:
        """Resets the counts after a fork, because the parent's calls never finish in the child process."""
        self._in_flight = 0
        self._waiting.clear()
