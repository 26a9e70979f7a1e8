"""Lets expensive commands enter the log no faster than they are applied, taking turns between the connections that sent them.

The log is applied in order, so a thousand range deletions in it would delay every other write. Here they delay only the later commands of
their own connection. A cheap command of another connection passes them, and finds about one expensive command ahead of it in the log.

A follower forwards the commands of all its connections through one tunnel, so it limits the work that each of them has on its way.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from itertools import filterfalse
from typing import Final, NamedTuple

from quorate.cluster.replica.applying import Applier
from quorate.cluster.wire.budgets import Account
from quorate.errors import Overloaded, QuorateError
from quorate.protocols.core.machine import MachineHooks

CHEAP_EFFORT_MAX: Final = 150
"""The estimated microseconds up to which applying a command costs about as much as receiving it, which the scheduler shares fairly."""
ROUND_EFFORT = 2_000
"""The work that is released at once."""
LONG_EFFORT = 5_000
"""A round with this much work must be applied before the next begins. A shorter one waits only for what is already committed, because
distant followers would otherwise limit the rate.
"""
PENDING_BYTES_MAX = 2 << 20
"""The size of the unapplied proposals above which a round counts as long. Large values are expensive to replicate."""
FORWARDED_EFFORT_MAX: Final = LONG_EFFORT
"""The unanswered work that a follower forwards for one connection: one long command, 5 MB, or a few hundred small writes."""
FORWARDING_EFFORT: Final = 5
RELEASE_EFFORT, BYTES_PER_EFFORT = 20, 1_024
POLL_S = 0.001
HELD_BYTES_MAX, HELD_OVERHEAD_BYTES = 16 << 20, 1_000
"""The memory of the held commands above which a connection can have only one. At twice this size, no more commands are held."""


class Held(NamedTuple):
    """A command that waits for its turn."""

    command: bytes
    release: Callable[[], None]
    fail: Callable[[QuorateError], object]
    is_wanted: Callable[[], bool]
    unsent: Account
    """The connection's unread responses. A large result cannot wait for memory, so its command does."""
    size: int = 0
    """The memory that the command holds, or 0 if its port limits that memory."""


class Pacer:
    """Paces the commands of one group."""

    def __init__(self, hooks: MachineHooks, applier: Applier, last_index: Callable[[], int]) -> None:
        self._effort_of, self._is_plain_write = hooks.effort_of, hooks.is_plain_write
        self._applier, self._last_index = applier, last_index
        self._held: OrderedDict[Hashable, deque[Held]] = OrderedDict()
        self._held_bytes = 0
        self._forwarded: dict[Hashable, int] = {}
        self._effort = 0
        """The work that has been released in this round."""
        self._timer: asyncio.TimerHandle | None = None

    def are_cheap(self, owner: Hashable, commands: Iterable[bytes]) -> bool:
        """Returns True if small commands can be proposed together, without `admits`."""
        others = filterfalse(self._is_plain_write, commands)
        return owner not in self._held and all(self._effort_of(command) <= CHEAP_EFFORT_MAX for command in others)

    def admits(self, owner: Hashable, command: bytes) -> bool:
        """Returns True if a command can be proposed now. Otherwise the caller must pass it to `hold`."""
        if owner in self._held or self._forwarded.get(owner, 0) >= FORWARDED_EFFORT_MAX:
            return False
        if (effort := self._effort_of(command) + len(command) // BYTES_PER_EFFORT) <= CHEAP_EFFORT_MAX:
            return True
        if self._held or self._effort >= ROUND_EFFORT:
            return False
        self._effort += effort
        self._start_timer()
        return True

    def hold(self, owner: Hashable, held: Held) -> None:
        if held.size and self._held_bytes > (1 if owner in self._held else 2) * HELD_BYTES_MAX:
            raise Overloaded("too many expensive writes are waiting for their turn; retry later")
        self._held_bytes += held.size
        self._held.setdefault(owner, deque()).append(held)
        self._start_timer()

    def begin_forwarding(self, owner: Hashable, command: bytes) -> int:
        """Charges a connection for a command until `end_forwarding` is called with the result."""
        effort = FORWARDING_EFFORT + self._effort_of(command) + len(command) // BYTES_PER_EFFORT
        self._forwarded[owner] = self._forwarded.get(owner, 0) + effort
        return effort

    def end_forwarding(self, owner: Hashable, effort: int) -> None:
        if left := self._forwarded.pop(owner) - effort:
            self._forwarded[owner] = left

    def fail_all(self, error: QuorateError) -> None:
        """Refuses the held commands. None of them has had any effect."""
        if self._timer is not None:
            self._timer.cancel()
        queues, self._held, self._held_bytes, self._effort, self._timer = self._held, OrderedDict(), 0, 0, None
        for queue in queues.values():
            for held in queue:
                held.fail(error)

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._effort / 1e6, self._next_round, None)

    def _next_round(self, awaited_index: int | None) -> None:
        is_long = self._effort >= LONG_EFFORT or self._applier.waiting_bytes > PENDING_BYTES_MAX
        index = self._last_index() if is_long else self._applier.queued_index
        if self._applier.index < (index := min(index, awaited_index or index)):
            self._timer = asyncio.get_running_loop().call_later(POLL_S, self._next_round, index)
            return
        self._timer, self._effort = None, 0
        while self._held and self._effort < ROUND_EFFORT:
            owner, queue = self._held.popitem(last=False)
            if queue[0].is_wanted() and (self._forwarded.get(owner, 0) >= FORWARDED_EFFORT_MAX or not _has_room(queue[0].unsent)):
                self._held[owner] = queue
                self._effort += RELEASE_EFFORT
                continue
            held = queue.popleft()
            if queue:
                self._held[owner] = queue
            self._held_bytes -= held.size
            self._effort += RELEASE_EFFORT + len(held.command) // BYTES_PER_EFFORT
            try:
                if not held.is_wanted():
                    raise Overloaded("the request was abandoned while it waited for its turn")
                self._effort += self._effort_of(held.command)
                held.release()
            except QuorateError as error:
                held.fail(error)
        if self._effort:
            self._start_timer()


def _has_room(unsent: Account) -> bool:
    """Returns True if half of the node's room for responses is free. The commands that are being replicated need the other half."""
    if not (has_room := unsent.has_room(size := unsent.budget.room_bytes // 2)):
        unsent.when_room(bool, size)  # A waiter makes the node disconnect the clients that do not read.
    return has_room
