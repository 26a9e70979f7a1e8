"""A pool of worker processes, each of which runs one task at a time.

A worker never outlives its parent, no matter how the parent exits, because the worker waits on a pipe whose other end only the parent
holds. If a worker dies, the failure names the task that it was running. Tasks are independent, so a result does not depend on which worker
produces it.
"""

import signal
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from multiprocessing.resource_tracker import ensure_running
from types import TracebackType
from typing import Protocol, Self

from quorate.errors import QuorateError

STOP_S = 5.0
"""How long to wait after SIGTERM before killing a worker. A worker is normally running Python code and exits immediately."""


class WorkerDied(QuorateError):
    """A worker process exited before it completed its task."""

    definite = False


class Work[TaskIn, ResultOut](Protocol):
    """Defines how a worker process sets itself up and runs each task. This object, the tasks and the results are all sent between
    processes.
    """

    def begin(self) -> Callable[[TaskIn], ResultOut]:
        """Called once in each worker. Returns the function that runs a task."""

    def describe(self, task: TaskIn) -> str:
        """Returns a description of the task for error messages, such as "seed 7"."""


@dataclass(frozen=True, slots=True)
class TaskFailure:
    """The traceback of a task that raised an exception, or a description of the death of its worker."""

    text: str
    has_died: bool = False


class WorkerPool[Task, TaskResult]:
    """A context manager that runs `count` worker processes."""

    def __init__(self, work: Work[Task, TaskResult], count: int) -> None:
        self._work = work
        self._count = count
        self._workers: dict[Connection, BaseProcess] = {}

    @property
    def processes(self) -> list[BaseProcess]:
        return list(self._workers.values())

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._stop(*self._workers)
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self._stop(*self._workers)

    def _start(self) -> None:
        """Starts the workers that are missing. They are not daemons, because a daemon cannot start processes of its own."""
        # Ctrl-C sends SIGINT to every process in the terminal. SIGINT is blocked while the workers start, so they inherit the blocked
        # signal and only this process handles it.
        ensure_running()  # start multiprocessing's resource tracker first, because starting it unblocks the signal
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            context = get_context("spawn")
            while len(self._workers) < self._count:
                ours, theirs = context.Pipe()
                process = context.Process(target=serve, args=(theirs, self._work), name="worker")
                process.start()
                theirs.close()
                self._workers[ours] = process
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})

    def _stop(self, *channels: Connection) -> None:
        for channel in channels:
            channel.close()
            self._workers[channel].terminate()
        for channel in channels:
            (process := self._workers[channel]).join(STOP_S)
            if process.is_alive():
                process.kill()
                process.join()

    def run(self, tasks: Iterable[Task]) -> Iterator[tuple[Task, TaskResult]]:
        """Runs the given tasks and yields each one with its result, in order of completion. Raises an error for the first that fails."""
        left = iter(tasks)
        for task, result in self.attempt(lambda: next(left, None)):
            if isinstance(result, TaskFailure):
                if result.has_died:
                    raise WorkerDied(result.text)
                raise RuntimeError(f"the simulator crashed on {self._work.describe(task)}:\n{result.text}")
            yield task, result

    def attempt(self, next_task: Callable[[], Task | None]) -> Iterator[tuple[Task, TaskResult | TaskFailure]]:
        """Yields each task with its result or failure, until all workers are idle and `next_task` returns None.

        The worker of a failed task is replaced, so that the task leaves no state behind.
        """
        assigned: dict[Connection, Task] = {}
        while True:
            for channel in self._workers:
                if channel not in assigned and (task := next_task()) is not None:
                    assigned[channel] = task
                    with suppress(ConnectionError):  # The death is noticed below.
                        channel.send(task)
            if not assigned:
                return
            ready = wait(list(assigned))
            for channel in [one for one in assigned if one in ready]:
                task = assigned.pop(channel)
                result = self._receive(channel, task)
                yield task, result
                if isinstance(result, TaskFailure):
                    self._stop(channel)
                    del self._workers[channel]
                    self._start()

    def _receive(self, channel: Connection, task: Task) -> TaskResult | TaskFailure:
        try:
            result: TaskResult | TaskFailure = channel.recv()
        except EOFError, OSError:
            (process := self._workers[channel]).join(STOP_S)
            return TaskFailure(
                f"the worker process that ran {self._work.describe(task)} died (exit code {process.exitcode})", has_died=True
            )
        return result


def serve[Task, TaskResult](channel: Connection, work: Work[Task, TaskResult]) -> None:
    """The main loop of a worker. It runs tasks until the parent closes the pipe."""
    do = work.begin()
    try:
        while True:
            task = channel.recv()
            try:
                result: TaskResult | TaskFailure = do(task)
            except Exception:
                result = TaskFailure(traceback.format_exc())
            channel.send(result)
    except EOFError, ConnectionError:
        return
