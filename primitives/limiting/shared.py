"""Limits for all processes of a cluster together.

The rule: whatever happens to processes, nodes and links, no more gets through than `most` says; and what cannot be asked is not waited for:
then each process goes on with its equal part of the rate.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from math import ceil
from types import TracebackType
from typing import Literal, ParamSpec, TypeVar, get_args
from weakref import WeakValueDictionary

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import sleep, to_ms
from quorate.cluster.runtime.logs import program_logger
from quorate.cluster.wire.errors import BadRequest, Forbidden, QuorateError, TooLarge, Unavailable
from quorate.primitives.events import Events
from quorate.primitives.guarding.functions import Protection, name_of
from quorate.primitives.hashing.rendezvous import Rendezvous
from quorate.primitives.limiting import limiter, owner
from quorate.primitives.limiting.limiter import Decision, negative, refusal
from quorate.primitives.limiting.members import Members, Share
from quorate.primitives.limiting.rate import COUNT_MAX, Rate, parse_rate
from quorate.primitives.limiting.uses import Uses
from quorate.primitives.places.place import Place, prefix_of
from quorate.primitives.waiting import key_place, time_limit

P = ParamSpec("P")
R = TypeVar("R")
Mode = Literal["local", "owner", "quota", "strict"]

ANSWER_S = 1.0
"""An election takes a third of it."""
AGAIN_MS = 1_000
"""So long a cluster that has not answered is not asked again."""
CHUNKS = 20
"""Of a period's rate, in the mode quota. What a process has left of one when it stops asking is lost to the others for a period."""
STRICT_COUNT_MAX = 10_000
"""Keys that there may be on one lease. Where so much happens in a period, nobody can tell it from a quota."""
STRICT_COST_MAX = 500
"""Keys that one transaction writes."""


@dataclass(frozen=True, slots=True)
class LimiterCutOff:
    """The cluster has not answered: this process uses its part of the rate."""

    why: str
    parts: int
    """Into which the rate is divided."""


@dataclass(frozen=True, slots=True)
class LimiterReconnected:
    """The cluster answers again."""


@dataclass(slots=True)
class Chunk:
    """Taken from the log, to be used here."""

    left: int
    until_ms: int


class SharedLimiter(Protection):
    """`rate` for each key, for all that use this name on the same cluster. `async with limiter` and `wait(key)` wait for their turn, and so
    do calls of an `async def` with `@limiter` above it.

    local: each process uses its equal part. owner: the leader decides, in its memory. quota: processes take a twentieth at a time from the
    log. strict: each use is in the log."""

    def __init__(
        self,
        name: str,
        *,
        rate: str | Rate,
        on: Client | Place,
        mode: Mode = "quota",
        burst: int | None = None,
        groups: Sequence[str] = (),
        timeout: float = ANSWER_S,
        fallback: bool = True,
    ) -> None:
        """`burst`, for local and owner: so many at once after a pause; as many as in a period unless given. `groups`, for owner: each key
        belongs to the leader of one of them. `timeout`: seconds in which the cluster has to answer. Without `fallback` there is an error if
        it does not, and nothing gets through."""
        self.name = name
        self.rate = rate if isinstance(rate, Rate) else parse_rate(rate)
        self.mode = mode
        self._place = key_place(on)
        self._timing = self._place.store.timing
        self._timeout = timeout
        self._fallback = fallback
        to_ms(timeout)
        if mode not in get_args(Mode):
            raise BadRequest(f"a mode is one of {', '.join(get_args(Mode))}, not {mode!r}")
        if burst is not None and (mode in ("quota", "strict") or not 1 <= burst <= COUNT_MAX):
            raise BadRequest(f"a burst is 1 to {COUNT_MAX:,}, and goes with the modes local and owner: not {burst} with {mode}")
        if mode == "strict" and self.rate.count > STRICT_COUNT_MAX:
            raise BadRequest(f"the mode strict counts up to {STRICT_COUNT_MAX:,} in a period, not {self.rate.count:,}: use quota")
        if groups and mode != "owner":
            raise BadRequest(f"groups go with the mode owner, not with {mode}")
        self._owners: dict[str, Client] = {}
        """By the name of their group."""
        if mode == "owner":
            client = self._place.store
            if not isinstance(client, Client):
                raise BadRequest("in the mode owner the leader of a cluster decides, and there is none here: use another mode in tests")
            self._owners = {name: client.group(name) for name in groups or [client.group_name]}
        self._hashing = Rendezvous(list(self._owners))
        self._burst = burst or self.rate.count
        self._share = Share(name, self.rate, self._burst, self._timing)
        self._members = Members(self._place, name, self._share)
        self._uses = Uses(self._place.store, prefix_of("limit", name) + b"use/", self.rate.period_s * 1000)
        self._chunk_size = max(1, self.rate.count // CHUNKS)
        self._chunks: dict[str, Chunk] = {}
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Of those that wait, for each key."""
        self._taking: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One takes a chunk for all."""
        self._ask_again_ms = 0
        self._is_alone = False
        """The cluster has not answered."""
        self._events: Events[LimiterCutOff | LimiterReconnected] = Events()

    def __repr__(self) -> str:
        return f"<SharedLimiter {self.name} {self.rate} {self.mode}: at most {self.most} in any {self.rate.period}, on {self._place!r}>"

    @property
    def most(self) -> int:
        """So many get through in any period, in all processes together, while the cluster answers and the same processes use it."""
        count, parts = self.rate.count, self._share.parts
        return {
            "local": count + max(self._burst, parts) - 1,
            "owner": count + self._burst - 1,
            "quota": count + parts * (self._chunk_size - 1),
            "strict": count,
        }[self.mode]

    async def take(self, key: str = "", *, cost: int = 1) -> Decision:
        """Whether it may happen now, after at most `timeout` seconds. With quota and strict `retry_after` is when to look again."""
        if cost < 0:
            raise negative(cost)
        if self._use_chunk(key, cost):
            return self._let_through(self._left_of(key))
        if (self.mode == "local" and self._members.are_known) or self._timing.now_ms() < self._ask_again_ms:
            return self._share.take(key, cost=cost)
        try:
            async with time_limit(self._timing, self._timeout, lambda: Unavailable(f"no answer within {self._timeout:g} s")):
                if self._fallback or self.mode in ("local", "quota"):  # else it does not matter how many there are
                    await self._members.join()
                decision = await self._ask(key, cost)
        except (BadRequest, Forbidden, TooLarge):
            raise
        except QuorateError as error:
            if not self._fallback:
                raise
            self._ask_again_ms = self._timing.now_ms() + AGAIN_MS
            if not self._is_alone:
                self._is_alone = True
                program_logger().warning("limiter is cut off", name=self.name, reason=str(error), parts=self._share.parts)
                self._events.tell(LimiterCutOff(str(error), self._share.parts))
            return self._share.take(key, cost=cost)
        if self._is_alone:
            self._is_alone = False
            program_logger().info("limiter is reconnected", name=self.name)
            self._events.tell(LimiterReconnected())
        if not decision.allowed and self.mode != "local" and limiter.observer is not None:
            limiter.observer.refused(self.name)
        return decision

    async def require(self, key: str = "", *, cost: int = 1) -> None:
        """RateLimited unless it may happen now."""
        decision = await self.take(key, cost=cost)
        if not decision.allowed:
            raise refusal(self.name, self.rate, key, cost, decision.retry_after)

    async def wait(self, key: str = "", *, cost: int = 1, timeout: float | None = None) -> None:
        """Until it may happen: in the order of arrival in this process, in none among processes. RateLimited after `timeout` seconds."""
        turn = self._turns.setdefault(key, asyncio.Lock())
        decision = self._refused() if turn.locked() else await self.take(key, cost=cost)
        if decision.allowed:
            return
        if decision.retry_after is None or timeout == 0:
            raise refusal(self.name, self.rate, key, cost, decision.retry_after)
        async with time_limit(self._timing, timeout, lambda: refusal(self.name, self.rate, key, cost, decision.retry_after)), turn:
            while not (decision := await self.take(key, cost=cost)).allowed:
                if decision.retry_after is None:
                    raise refusal(self.name, self.rate, key, cost, None)
                await sleep(self._timing, max(1, ceil(decision.retry_after * 1000)))

    async def __aenter__(self) -> "SharedLimiter":
        await self.wait()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        pass

    def events(self) -> AsyncIterator[LimiterCutOff | LimiterReconnected]:
        """When this process has to do without the cluster, and when that is over."""
        return self._events.read()

    def _block(self) -> "SharedLimiter":
        return self

    def _around_async(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def limited(*args: P.args, **kwargs: P.kwargs) -> R:
            await self.wait()
            return await function(*args, **kwargs)

        return limited

    def _around_sync(self, function: Callable[P, R]) -> Callable[P, R]:
        raise BadRequest(f"{name_of(function)} is no `async def`, and cannot wait for a cluster: use a Limiter")

    async def _ask(self, key: str, cost: int) -> Decision:
        if self.mode == "owner":
            client = self._owners[self._hashing.node(key)]
            return await owner.ask(client, self.name, self.rate, self._burst, key, cost)
        if self.mode == "local":
            return self._share.take(key, cost=cost)
        if cost > self.rate.count:
            return Decision(False, 0, None, self.rate.period_s)
        if not cost:
            return self._let_through(self._left_of(key))
        if self.mode == "strict":
            if cost > STRICT_COST_MAX:
                raise BadRequest(f"in the mode strict a cost is at most {STRICT_COST_MAX}, not {cost}: use quota")
            left = await self._uses.add(key, cost, self.rate.count)
            return self._refused() if left is None else self._let_through(left)
        async with self._taking.setdefault(key, asyncio.Lock()):
            return await self._take_chunks(key, cost)

    async def _take_chunks(self, key: str, cost: int) -> Decision:
        """One for all that ask for the key. Meanwhile others may use what is left of the last one."""
        while not self._use_chunk(key, cost):
            number, chunks = ceil((cost - self._left_of(key)) / self._chunk_size), ceil(self.rate.count / self._chunk_size)
            free = await self._uses.add(key, number, chunks)
            if free is None:
                return self._refused()
            taken = number * self._chunk_size
            if not free:
                taken -= chunks * self._chunk_size - self.rate.count  # the last chunk is what the others leave
            period_ms, left = self.rate.period_s * 1000, self._left_of(key)
            until_ms = self._chunks[key].until_ms if left else self._timing.now_ms() + period_ms
            self._chunks[key] = chunk = Chunk(left + taken, until_ms)
            self._timing.call_later(period_ms, partial(self._drop, key, chunk))
        return self._let_through(self._left_of(key))

    def _left_of(self, key: str) -> int:
        chunk = self._chunks.get(key)
        return 0 if chunk is None or chunk.until_ms <= self._timing.now_ms() else chunk.left

    def _use_chunk(self, key: str, cost: int) -> bool:
        if not cost or self._left_of(key) < cost:
            return False
        self._chunks[key].left -= cost
        return True

    def _drop(self, key: str, chunk: Chunk) -> None:
        if self._chunks.get(key) is chunk:
            del self._chunks[key]

    def _let_through(self, left: int) -> Decision:
        return Decision(True, left, 0.0, self.rate.period_s)

    def _refused(self) -> Decision:
        return Decision(False, 0, self._uses.batch_ms / 1000, self.rate.period_s)
