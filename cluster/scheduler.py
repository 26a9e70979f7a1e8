"""Shares a node's event loop fairly between its clients and its background work.

Consensus messages and timers do not pass through the scheduler, so they wait for at most one turn.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from contextlib import closing
from typing import TypeVar

from quorate.clock import perf_counter
from quorate.steps import Steps

T = TypeVar("T")

TURN_S_MAX = 0.002
"""The time after which the scheduler gives the event loop back."""


class Scheduler:
    """Runs short jobs for a bounded time in each iteration of the event loop. The owners of jobs take turns."""

    def __init__(self, work_s: Callable[[], float] = perf_counter) -> None:
        self._loop = asyncio.get_running_loop()
        self._work_s = work_s
        self._jobs: OrderedDict[Hashable, deque[Callable[[], None]]] = OrderedDict()
        self._is_scheduled = False

    def add(self, job: Callable[[], None], owner: Hashable = None) -> None:
        """Runs `job` once, after the earlier jobs of `owner`. A job that has more to do adds itself again."""
        self._jobs.setdefault(owner, deque()).append(job)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._turn)

    async def run(self, steps: Steps[T], owner: Hashable = None) -> T:
        """Runs each step of a computation as a job, and returns its result. Cancellation closes the generator."""
        result: asyncio.Future[T] = self._loop.create_future()

        def step() -> None:
            if result.done():
                return
            try:
                next(steps)
            except StopIteration as end:
                result.set_result(end.value)
            except Exception as error:
                result.set_exception(error)
            else:
                self.add(step, owner)

        with closing(steps):
            self.add(step, owner)
            return await result

    def _turn(self) -> None:
        end_s = self._work_s() + TURN_S_MAX
        try:
            while self._jobs:
                owner, jobs = self._jobs.popitem(last=False)
                job = jobs.popleft()
                if jobs:
                    self._jobs[owner] = jobs
                job()
                if self._work_s() >= end_s:
                    break
        finally:
            self._is_scheduled = bool(self._jobs)
            if self._is_scheduled:
                self._loop.call_soon(self._turn)
