"""A pool of worker processes, each of which runs one task at a time.

A worker never outlives its parent, no matter how the parent exits, because the worker waits on a pipe whose other end only the parent
holds. If a worker dies, the resulting error names the task that it was running. Tasks are independent, so a result does not depend on which
worker produces it.
"""

import signal
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from multiprocessing.resource_tracker import ensure_running
from types import TracebackType
from typing import Generic, Protocol, Self, TypeVar

from quorate.errors import QuorateError

STOP_S = 5.0
"""How long to wait after SIGTERM before killing a worker. A worker is normally running Python code and exits immediately."""


class WorkerDied(QuorateError):
    """A worker process exited before it completed its task."""

    definite = False


Task = TypeVar("Task")
TaskResult = TypeVar("TaskResult")
TaskIn = TypeVar("TaskIn", contravariant=True)
ResultOut = TypeVar("ResultOut", covariant=True)


class Work(Protocol[TaskIn, ResultOut]):
    """Defines how a worker process sets itself up and runs each task. This object, the tasks and the results are all sent between
    processes.
    """

    def begin(self) -> Callable[[TaskIn], ResultOut]:
        """Called once in each worker. Returns the function that runs a task."""

    def describe(self, task: TaskIn) -> str:
        """Returns a description of the task for error messages, such as "seed 7"."""


@dataclass(frozen=True, slots=True)
class TaskFailure:
    """The traceback of a task that raised an exception."""

    text: str


class WorkerPool(Generic[Task, TaskResult]):
    """A context manager that runs `count` worker processes."""

    def __init__(self, work: Work[Task, TaskResult], count: int) -> None:
        self._work = work
        self._count = count
        self._workers: dict[Connection, BaseProcess] = {}

    @property
    def processes(self) -> list[BaseProcess]:
        return list(self._workers.values())

    def __enter__(self) -> Self:
        # Ctrl-C sends SIGINT to every process in the terminal. SIGINT is blocked while the workers start, so they inherit the blocked
        # signal and only this process handles it.
        ensure_running()  # start multiprocessing's resource tracker first, because starting it unblocks the signal
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            self._start()
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self._stop()

    def _start(self) -> None:
        context = get_context("spawn")
        for number in range(self._count):
            ours, theirs = context.Pipe()
            process = context.Process(target=serve, args=(theirs, self._work), name=f"worker {number}", daemon=True)
            process.start()
            theirs.close()
            self._workers[ours] = process

    def _stop(self) -> None:
        for channel, process in self._workers.items():
            channel.close()
            process.terminate()
        for process in self._workers.values():
            process.join(STOP_S)
            if process.is_alive():
                process.kill()
                process.join()

    def run(self, tasks: Iterable[Task]) -> Iterator[tuple[Task, TaskResult]]:
        """Runs the given tasks and yields each one with its result, in order of completion. The iteration ends when all started tasks have
        finished.
        """
        left = iter(tasks)
        assigned: dict[Connection, Task] = {}
        for channel in self._workers:
            self._assign(channel, left, assigned)
        while assigned:
            ready = wait(list(assigned))
            for channel in [one for one in assigned if one in ready]:
                try:
                    result: TaskResult | TaskFailure = channel.recv()
                except (EOFError, ConnectionError):
                    self._died(channel, assigned)
                task = assigned[channel]
                if isinstance(result, TaskFailure):
                    raise RuntimeError(f"the simulator crashed on {self._work.describe(task)}:\n{result.text}")
                self._assign(channel, left, assigned)
                yield task, result

    def _assign(self, channel: Connection, left: Iterator[Task], assigned: dict[Connection, Task]) -> None:
        assigned.pop(channel, None)
        for task in left:
            assigned[channel] = task
            try:
                channel.send(task)
            except ConnectionError:
                self._died(channel, assigned)
            return

    def _died(self, channel: Connection, assigned: dict[Connection, Task]) -> None:
        process = self._workers[channel]
        process.join(STOP_S)
        raise WorkerDied(f"the worker process that ran {self._work.describe(assigned[channel])} died (exit code {process.exitcode})")


def serve(channel: Connection, work: Work[Task, TaskResult]) -> None:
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
    except (EOFError, ConnectionError):
        return
