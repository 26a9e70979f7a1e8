"""Starts, awaits and cancels tasks, so that none is left running without an owner."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


class TaskOwner:
    """The base class of objects whose background tasks must run to completion before the object closes."""

    def __init__(self) -> None:
        self._background: set[asyncio.Task[object]] = set()

    def spawn(self, work: Coroutine[object, object, T]) -> asyncio.Task[T]:
        """Starts a task that is not cancelled with its caller."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def _wait_for_spawned(self) -> None:
        while self._background:
            await asyncio.wait(self._background)


async def cancel_all(*tasks: asyncio.Task[object]) -> None:
    """Cancels the tasks, waits until they have ended, and discards their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_until_set(event: asyncio.Event, timeout_s: float | None) -> None:
    """Waits until the event is set or the timeout has expired."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


async def gather_all(works: Sequence[Awaitable[object]]) -> None:
    """Awaits all the given awaitables concurrently. If any of them fails, raises the first error after all of them have ended.

    An error does not cancel the remaining awaitables, because an awaitable might be preparing a branch, and cancelling it would leave that
    branch in doubt.
    """
    if len(works) < 2:  # This is the common case, which needs no task.
        for work in works:
            await work
        return
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def gather_requests(requests: Sequence[Coroutine[Any, None, object]]) -> None:
    """Works like `gather_all` for requests to the cluster, but runs them all in the caller's task, which is several times cheaper.

    All requests are started before the first response is awaited. After that, they take turns. A request must enforce its own timeout
    without `asyncio.timeout`, which would cancel the shared task, and it must not await anything when it is cancelled.
    """
    waiting: deque[tuple[int, asyncio.Future[object] | None]] = deque([(index, None) for index in range(len(requests))])
    errors: dict[int, Exception] = {}
    try:
        while waiting:
            index, future = waiting[0]
            if future is not None and not future.done():
                with suppress(Exception):  # The request raises or handles the error when it resumes.
                    await future
            try:
                future = requests[index].send(None)
            except StopIteration:
                pass
            except Exception as error:
                errors[index] = error
            else:
                assert future is not None, "a request must wait for futures only"
                future._asyncio_future_blocking = False  # Whoever drives a coroutine must reset this flag, as a task does.
                waiting.append((index, future))
            waiting.popleft()
    finally:
        for index, future in waiting:
            if future is not None and not future.cancel() and not future.cancelled():
                future.exception()  # Otherwise asyncio would log that the error was never retrieved.
            with suppress(asyncio.CancelledError, Exception):
                requests[index].throw(asyncio.CancelledError())
    if errors:
        raise errors[min(errors)]


def has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
