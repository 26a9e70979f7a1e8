"""Holds requests until a group has a new leader, so that their retries do not slow down the election."""

import asyncio
from collections.abc import Callable
from functools import partial

from quorate.cluster.scheduler import Scheduler
from quorate.protocols.core import NodeId

HOLD_MS_MAX = 500
"""The time after which requests are released without a new leader. It is below every timeout that clients have for a status request."""
RELEASES_PER_STEP = 16
"""The number of requests that one job of the scheduler releases."""


class LeaderWait:
    """The requests that wait for the next leader of one group. Callers bound their number."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._leadership: tuple[int, NodeId | None] = (0, None)
        self.found_count = 0
        """The number of times that this node has learned of a leader."""
        self._held: list[Callable[[], None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, resume: Callable[[], None]) -> None:
        """Calls `resume` when this node next learns of a leader, or after `HOLD_MS_MAX` at the latest."""
        if not self._held:
            self._timer = asyncio.get_running_loop().call_later(HOLD_MS_MAX / 1000, self._release)
        self._held.append(resume)

    def observe(self, term: int, leader: NodeId | None) -> None:
        before, self._leadership = self._leadership, (term, leader)
        if leader is not None and before != self._leadership:
            self.found_count += 1
            self._release()

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        held, self._held = self._held, []
        for first in range(0, len(held), RELEASES_PER_STEP):
            self._scheduler.add(partial(_call_each, held[first : first + RELEASES_PER_STEP]), self)


def _call_each(functions: list[Callable[[], None]]) -> None:
    for function in functions:
        function()
