"""What every place for locks does: let one contender in, or so many, and tell when that may be over.

The rules, which a place keeps or says that it does not:
- whoever enters gets a token larger than all before it under that name, for ever;
- whoever stops waiting, for whatever reason, leaves nothing behind that others wait for;
- a holder that cannot be reached is out after `ttl` seconds, and knows that by its own clock before anybody else is let in.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.cluster.kv_api.limits import KEY_BYTES_MAX
from quorate.cluster.wire.request_limits import check_size
from quorate.errors import BadRequest

PREFIX = "_quorate/"
"""Of all keys that primitives keep."""
SUBSCRIBE, UNSUBSCRIBE, ANNOUNCE, DESCRIBE = "locks_subscribe", "locks_unsubscribe", "locks_announce", "locks_describe"
"""The RPC methods in keys/handover/rpc_methods.py."""
DELETED = 0
"""Reported in place of a token when a waiter's key has left its queue."""
OBSERVE_S = 1.0
"""A place that does not tell of changes is asked so often."""
COUNT_MAX = (1 << 31) - 1
"""More than any cluster can hold, and small enough for sums in 64 bits and for the numbers of Redis's Lua."""


@dataclass(frozen=True, slots=True)
class LockRequest:
    """What a contender asks for."""

    kind: str
    """"lock", "semaphore", "election": names of one kind do not meet those of another."""
    name: str
    ttl: float
    """Seconds that it outlives a dead holder."""
    timeout: float | None
    """Seconds to wait; None: as long as it takes."""
    permits: int = 1
    """So many may be in at once."""
    is_shared: bool = False
    """Together with others that are shared, as readers are."""
    delay: float = 0
    """Seconds that nobody gets in after a holder that did not release it."""
    is_idle: bool = False
    """It stands for work that has not come: nobody asks who has waited for how long, or takes it away."""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True)
class Contender:
    """Who holds or waits, as others see it."""

    who: str
    """For people: "web-3 (pid 811)"."""
    token: int
    task: str = ""
    """The same for all that one task holds and waits for."""
    is_shared: bool = False
    asked_ms: int = 0
    """Unix time at which it came, by its clock."""
    entered_ms: int = 0
    """Unix time at which it got in, where it had to wait and has noted that since; else 0."""
    permits: int = 1
    """As it understands the name: so many may be in at once."""
    note: str = ""
    """What it wants others to know: a leader's address, for example."""

    @property
    def since_ms(self) -> int:
        return self.entered_ms or self.asked_ms


class QueueState(NamedTuple):
    """A summary of one queue in a key-value service. Its size does not depend on the length of the queue."""

    revision: int
    contender_count: int = 0
    exclusive_count: int = 0
    """The number of contenders that are not readers."""
    first_key: bytes = b""
    first_description: bytes = b""
    first_token: int = 0
    token: int = 0
    """The token of the contender that was asked about if its turn has come, and otherwise 0."""


class LockHandle(ABC):
    """One entry, until it is released or lost."""

    def __init__(self, token: int) -> None:
        self.token = token
        self.lost = asyncio.Event()
        self.why = ""
        """It was lost."""
        self.on_lost: list[Callable[[], None]] = []

    def lose(self, why: str) -> None:
        if not self.lost.is_set():
            self.why = why
            self.lost.set()
            for callback in list(self.on_lost):
                callback()

    @property
    @abstractmethod
    def is_certain(self) -> bool:
        """By the clock, now: a machine that slept has not run its timers yet."""

    @abstractmethod
    async def release(self) -> None:
        """Let the next one in. Raises no QuorateError: what cannot be told now is told later, or ends with the ttl. A repetition does
        nothing."""

    async def proclaim(self, note: str) -> None:
        """Have others see this with the contender."""
        raise BadRequest("this place keeps no notes of those that are in")


class Backend(ABC):
    """A cluster, a Redis server, a ZooKeeper ensemble, or this process."""

    promise = ""
    """What cannot be relied on here, for `repr` and the manual; empty if everything can."""

    @abstractmethod
    async def enter(self, wanted: LockRequest) -> LockHandle:
        """Wait for the turn. Busy once the time is over, LockLost if the place in the queue was lost."""

    @abstractmethod
    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        """Who holds it, and then who waits, in order."""

    async def observe(self, kind: str, name: str) -> AsyncIterator[Sequence[Contender]]:
        """The same now, and again after each change. Short states may be left out, the last one never."""
        seen: Sequence[Contender] | None = None
        while True:
            found = await self.contenders(kind, name)
            if found != seen:
                yield found
                seen = found
            await asyncio.sleep(OBSERVE_S)

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        """Yield the oldest contender, or None if there is none, now and after each change. A contender may be repeated."""
        async for contenders in self.observe(kind, name):
            yield contenders[0] if contenders else None


def prefix_of(kind: str, name: str) -> bytes:
    """Returns the prefix of the keys that hold this primitive in a cluster. Raises BadRequest if the name is empty or contains NUL."""
    if not name or "\0" in name:
        raise BadRequest(f"the name of a {kind} is text without NUL, not {name!r:.80}")
    if len(name) > KEY_BYTES_MAX:  # The check is skipped for ordinary names, because every acquisition comes here.
        check_size(name, f"the name of a {kind}")
    return f"{PREFIX}{kind}/{name}\0".encode()


def checked_count(argument: str, count: float, *, is_limit: bool = False) -> int:
    """Returns the count, rounded up, or raises BadRequest. With `is_limit`, every number above COUNT_MAX, `inf` too, means COUNT_MAX."""
    if not hasattr(count, "__float__") or not count >= 1:  # NaN is refused too.
        raise BadRequest(f"{argument} must be a number of at least 1, got {count!r:.40}")
    if count > COUNT_MAX and not is_limit:
        raise BadRequest(f"{argument} must be at most {COUNT_MAX:,}, got {count!r:.40}")
    return math.ceil(min(count, COUNT_MAX))
