"""Rate limits that all processes of a cluster share.

While the cluster is reachable, no more is admitted than `most` says, and a request that the cluster cannot account for is refused. Only
during an outage (see contact.py) does each process fall back to its equal share of the rate.
"""

from collections import OrderedDict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Literal, get_args

from quorate.clock import sleep
from quorate.cluster.client import Client
from quorate.errors import BadRequest, Forbidden, QuorateError, TooLarge
from quorate.forks import call_in_forked_child
from quorate.logs import program_logger
from quorate.primitives.backends.interface import Backend, prefix_of
from quorate.primitives.backends.keys.backend import key_place
from quorate.primitives.backends.keys.store import ClientStore
from quorate.primitives.blocks import time_limit
from quorate.primitives.decorators import Function, name_of
from quorate.primitives.events import Events
from quorate.primitives.hashing.rendezvous import Rendezvous
from quorate.primitives.ratelimit import limiter, owner
from quorate.primitives.ratelimit.contact import REFUSALS, Contact, Locks
from quorate.primitives.ratelimit.limiter import RateLimitDecision, WaitingLimiter, negative, refusal, short_key
from quorate.primitives.ratelimit.members import Members, Share
from quorate.primitives.ratelimit.rate import COUNT_MAX, Rate, parse_rate
from quorate.primitives.ratelimit.uses import Uses

Mode = Literal["local", "owner", "quota", "strict"]

ANSWER_S = 1.0
"""An election takes a third of it."""
AGAIN_MS = 1_000
"""So long a cluster that has not answered is not asked again."""
CHUNKS = 20
"""Of a period's rate, in the mode quota. What a process has left of one when it stops asking is lost to the others for a period."""
CHUNKS_MAX = 100_000
"""Keys of which a process keeps unused quota, about 25 MB. Beyond that the oldest quota is discarded, and stays counted as used."""
WARNING_MS = 60_000
"""The time between two log lines about requests that the cluster has no capacity for."""
STRICT_COUNT_MAX = 10_000
"""Where so much happens in a period, nobody can tell it from a quota."""
STRICT_COST_MAX = 500
"""Keys that one transaction writes."""


@dataclass(frozen=True, slots=True)
class LimiterDisconnected:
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


class DistributedRateLimiter(WaitingLimiter):
    """A rate limiter that allows `rate` for each key to all processes that use this name on the same cluster.

    `take` and `require` return as soon as the decision is known. `wait`, `async with limiter` and a decorated `async def` wait for their
    turn. The mode says who decides:

    - local: each process uses its equal share.
    - owner: the leader decides in its memory.
    - quota: processes reserve a twentieth of the rate at a time in the log.
    - strict: each use is recorded in the log."""

    def __init__(
        self,
        name: str,
        *,
        rate: str | Rate,
        on: Client | Backend,
        mode: Mode = "quota",
        burst: int | None = None,
        groups: Sequence[str] = (),
        timeout: float = ANSWER_S,
        fallback: bool = True,
    ) -> None:
        """`burst` (modes local and owner) is how many requests may pass at once after a pause, by default one period's. `groups` (mode
        owner) spreads the keys over the leaders of these groups. After `timeout` seconds without any answer the cluster counts as
        unreachable: with `fallback` this process then uses its share of the rate, and without it requests raise Unavailable.

        Needs no event loop and no connection. Raises BadRequest for invalid settings."""
        self.name = name
        self.rate = parse_rate(rate)
        self.mode = mode
        self._place = key_place(on)
        self._timing = self._place.store.timing
        self._fallback = fallback
        if mode not in get_args(Mode):
            raise BadRequest(f"a mode is one of {', '.join(get_args(Mode))}, not {mode!r}")
        if burst is not None and (mode in ("quota", "strict") or not 1 <= burst <= COUNT_MAX):
            raise BadRequest(f"a burst is 1 to {COUNT_MAX:,}, and goes with the modes local and owner: not {burst} with {mode}")
        if mode == "strict" and self.rate.count > STRICT_COUNT_MAX:
            raise BadRequest(f"the mode strict counts up to {STRICT_COUNT_MAX:,} in a period, not {self.rate.count:,}: use quota")
        if groups and mode != "owner":
            raise BadRequest(f"groups go with the mode owner, not with {mode}")
        store = self._place.store
        client = store.client if isinstance(store, ClientStore) else None
        if mode == "owner" and client is None:
            raise BadRequest("in the mode owner the leader of a cluster decides, and there is none here: use another mode in tests")
        self._owners = {group: client.group(group) for group in groups or [client.group_name]} if client else {}
        """The clients that the mode owner asks, by the name of their group."""
        self._hashing = Rendezvous(list(self._owners))
        self._burst = burst or self.rate.count
        self._share = Share(name, self.rate, self._burst, self._timing)
        self._contact = Contact(self._timing, timeout, [client] if client else [])
        self._group_contacts = {group: Contact(self._timing, timeout, [self._owners[group]]) for group in groups}
        """One for each group, because the answers of one leader say nothing about another."""
        self._members = Members(self._place, name, self._share, self._contact)
        self._uses = Uses(store, prefix_of("limit", name) + b"use/", self.rate.period_s * 1000, self._contact)
        self._chunk_size = max(1, self.rate.count // CHUNKS)
        self._chunks: OrderedDict[str, Chunk] = OrderedDict()
        """Unused quota by key, oldest first."""
        self._turns = Locks()
        """Orders the waiters for each key."""
        self._taking = Locks()
        """Lets one request for each key take a chunk on behalf of all."""
        self._warning_due_ms = 0
        self._outages: dict[Contact, int] = {}
        """The contacts that are cut off, each with the time at which to try it again."""
        self._events: Events[LimiterDisconnected | LimiterReconnected] = Events()
        call_in_forked_child(self)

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

    async def take(self, key: str = "", *, cost: int = 1) -> RateLimitDecision:
        """Uses `cost` units of the limit for `key` if they are free, and returns the Decision. In the modes quota and strict,
        `retry_after` is when to ask again. While the cluster answers earlier requests, it waits for up to 30 s longer than `timeout`.

        Raises BadRequest for an invalid cost, and Forbidden if the user lacks the rights. Without `fallback`, it also raises Unavailable
        during an outage, and Overloaded or LimitReached if the cluster has no capacity."""
        if cost < 0:
            raise negative(cost)
        if self._chunks and (left := self._use_chunk(key, cost)) is not None:
            return self._let_through(left)
        if self.mode == "local" and self._members.are_known and not self._outages:
            return self._share.take(short_key(key), cost=cost)
        group = ""
        if self.mode == "owner":
            key = key.encode("utf-8", "backslashreplace").decode()  # a lone surrogate cannot be sent
            group = self._hashing.node(key) if len(self._owners) > 1 else next(iter(self._owners))
        contact = self._group_contacts.get(group, self._contact)
        if contact in self._outages and self._timing.now_ms() < self._outages[contact]:
            return self._share.take(short_key(key), cost=cost)
        try:
            decision = await self._ask(contact, group, key, cost)
        except (BadRequest, Forbidden, TooLarge):
            raise
        except QuorateError as error:
            if not self._fallback:
                raise
            if not isinstance(error, REFUSALS):
                self._on_outage(contact, error)
                return self._share.take(short_key(key), cost=cost)
            decision = self._refuse_for_capacity(error)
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
        turn = self._turns.of(key)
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

    def events(self) -> AsyncIterator[LimiterDisconnected | LimiterReconnected]:
        """When this process has to do without the cluster, and when that is over."""
        return self._events.read()

    def _around_sync(self, function: Function) -> Function:
        raise BadRequest(f"{name_of(function)} is no `async def`, and cannot wait for a cluster: use a Limiter")

    def _on_forked(self) -> None:
        """The unused quota belongs to the parent."""
        self._chunks.clear()

    @property
    def _is_alone(self) -> bool:
        return bool(self._outages)

    def _on_outage(self, contact: Contact, error: QuorateError) -> None:
        if not self._is_alone:
            program_logger().warning("limiter is cut off", name=self.name, reason=str(error), parts=self._share.parts)
            self._events.tell(LimiterDisconnected(str(error), self._share.parts))
        self._outages[contact] = self._timing.now_ms() + AGAIN_MS

    def _on_answer(self, contact: Contact) -> None:
        if self._outages.pop(contact, None) is not None and not self._is_alone:
            program_logger().info("limiter is reconnected", name=self.name)
            self._events.tell(LimiterReconnected())

    def _refuse_for_capacity(self, error: QuorateError) -> RateLimitDecision:
        if (now_ms := self._timing.now_ms()) >= self._warning_due_ms:
            self._warning_due_ms = now_ms + WARNING_MS
            program_logger().warning("limiter refuses requests that the cluster has no capacity for", name=self.name, reason=str(error))
        return RateLimitDecision(False, 0, AGAIN_MS / 1000, self.rate.period_s)

    async def _ask(self, contact: Contact, group: str, key: str, cost: int) -> RateLimitDecision:
        answer_count = contact.answer_count
        if not self._members.are_known and (self._fallback or self.mode in ("local", "quota")):  # otherwise their number is not needed
            await self._contact.attempt(self._members.join)
        if self.mode == "local":
            self._on_answer(contact)
            return self._share.take(short_key(key), cost=cost)
        if self.mode == "owner":
            client = self._owners[group]
            decision = await contact.attempt(lambda: contact.answer(owner.ask(client, self.name, self.rate, self._burst, key, cost)))
        else:
            decision = await contact.attempt(lambda: self._ask_log(key, cost))
        if contact.answer_count > answer_count:  # a refusal from memory does not show that the cluster is back
            self._on_answer(contact)
        return decision

    async def _ask_log(self, key: str, cost: int) -> RateLimitDecision:
        if cost > self.rate.count:
            return RateLimitDecision(False, 0, None, self.rate.period_s)
        if not cost:
            return self._let_through(self._left_of(key))
        if self.mode == "strict":
            if cost > STRICT_COST_MAX:
                raise BadRequest(f"in the mode strict a cost is at most {STRICT_COST_MAX}, not {cost}: use quota")
            left = await self._uses.add(key, cost, self.rate.count)
            return self._refused() if left is None else self._let_through(left)
        async with self._taking.of(key):
            return await self._take_chunks(key, cost)

    async def _take_chunks(self, key: str, cost: int) -> RateLimitDecision:
        """One for all that ask for the key. Meanwhile others may use what is left of the last one."""
        while (left := self._use_chunk(key, cost)) is None:
            number, chunks = ceil((cost - self._left_of(key)) / self._chunk_size), ceil(self.rate.count / self._chunk_size)
            free = await self._uses.add(key, number, chunks)
            if free is None:
                return self._refused()
            taken = number * self._chunk_size
            if not free:
                taken -= chunks * self._chunk_size - self.rate.count  # the last chunk is what the others leave
            self._keep_chunk(key, taken)
        return self._let_through(left)

    def _keep_chunk(self, key: str, taken: int) -> None:
        chunks, now_ms = self._chunks, self._timing.now_ms()
        if self._left_of(key):
            chunks[short_key(key)].left += taken
            return
        chunks.pop(short_key(key), None)
        while chunks and (len(chunks) >= CHUNKS_MAX or next(iter(chunks.values())).until_ms <= now_ms):
            chunks.popitem(last=False)
        chunks[short_key(key)] = Chunk(taken, now_ms + self.rate.period_s * 1000)

    def _left_of(self, key: str) -> int:
        chunk = self._chunks.get(short_key(key))
        return 0 if chunk is None or chunk.until_ms <= self._timing.now_ms() else chunk.left

    def _use_chunk(self, key: str, cost: int) -> int | None:
        """Returns the quota that is left after this use, or None if there is too little."""
        if not cost or self._left_of(key) < cost:
            return None
        chunk = self._chunks[short_key(key)]
        chunk.left -= cost
        if not chunk.left:
            del self._chunks[short_key(key)]
        return chunk.left

    def _let_through(self, left: int) -> RateLimitDecision:
        return RateLimitDecision(True, left, 0.0, self.rate.period_s)

    def _refused(self) -> RateLimitDecision:
        return RateLimitDecision(False, 0, self._uses.batch_ms / 1000, self.rate.period_s)
