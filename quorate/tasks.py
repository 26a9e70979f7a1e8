"""Starts, awaits and cancels asyncio tasks.

Invariant: every background task has an owner that holds a strong reference to it, because the event loop holds only a weak one.
"""

import asyncio
from collections.abc import Awaitable, Collection, Coroutine, Sequence
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from typing import Any

from quorate.loops import running_loop

task_variables: list[ContextVar[Any]] = []
"""The context variables that describe the task that runs some work, rather than the code that requested it. Each has a default."""


def cancellation_count() -> int:
    """Returns the number of requests to cancel the current task, or 0 outside a task."""
    task = asyncio.current_task() if running_loop() else None
    return task.cancelling() if task is not None else 0


class BackgroundTasks:
    """Owns tasks that are not cancelled with the caller that started them."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[object], None] = {}  # Unlike a set, a dictionary has an order that simulations can reproduce.

    @property
    def running(self) -> Collection[asyncio.Task[object]]:
        """A live view of the tasks, in the order in which they were started."""
        return self._tasks.keys()

    def spawn[T](self, work: Coroutine[object, object, T], name: str | None = None) -> asyncio.Task[T]:
        """Starts a task whose result or error is left for the caller to retrieve."""
        task = asyncio.create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Starts a task that is not expected to fail. A failure is reported to the event loop's exception handler at once."""
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            context = {"message": f"a background task of Quorate failed: {error!r}", "exception": error, "task": task}
            task.get_loop().call_exception_handler(context)

    async def wait(self) -> None:
        """Waits until all tasks have ended, including those that are started in the meantime."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Cancels the tasks that are running now, except for the calling task, and waits until they have ended."""
        here = asyncio.get_running_loop()  # A forked child may close its copy of the owner in a different loop.
        await cancel_all(*[task for task in self._tasks if task is not asyncio.current_task() and task.get_loop() is here])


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


async def run_in_context[T](context: Context, work: Coroutine[object, object, T]) -> T:
    """Runs postponed work in a copy of the context in which it was requested, but with the current values of `task_variables`."""
    context = context.copy()
    for variable in task_variables:
        context.run(variable.set, variable.get())
    return await asyncio.create_task(work, context=context)


async def run_to_completion(work: Coroutine[object, object, None]) -> None:
    """Runs the awaitable (`work`) to completion even if the caller is cancelled, and then propagates the cancellation.

    If the awaitable also fails, the cancellation takes precedence over its error. Otherwise a caller that catches the error and retries
    would never stop.
    """
    task = asyncio.create_task(work)
    try:
        await wait_until_done(task)
    except asyncio.CancelledError as cancellation:
        if not task.cancelled():
            raise cancellation from task.exception()
        raise
    await task


async def wait_until_done[T](task: asyncio.Task[T]) -> None:
    """Waits for a task to finish even if the caller is cancelled. The cancellation is raised afterwards."""
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        # A plain future is cheaper than asyncio.wait, which matters because every transaction calls this function.
        ended = task.get_loop().create_future()
        task.add_done_callback(partial(_resolve, ended))
        try:
            await ended
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


def _resolve(future: asyncio.Future[None], _: object) -> None:
    if not future.done():
        future.set_result(None)
