"""The "owner" mode of distributed rate limits, in which the leader decides each request in memory without writing to the log.

Invariant: a node admits a request only immediately after confirming its leadership. A new leader starts with zero usage. A node that has
reached its key limit rejects requests for new keys, and never evicts recorded usage to make room.
"""

from collections import OrderedDict
from typing import NamedTuple

from quorate.clock import LoopTiming
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import ProtocolError
from quorate.logs import logger
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.ratelimit.limiter import RateLimitDecision, RateLimiter, short_key
from quorate.primitives.ratelimit.rate import Rate
lazy from quorate.cluster.client import Client

METHOD = "limit_take"
LIMITS_MAX = 10_000
"""The maximum number of limits that a node tracks. A limit is dropped once the usage of all its keys has expired."""
KEYS_MAX = 1_000_000
"""The maximum number of keys across all limits on one node. That many short keys take about 130 MB."""
FULL_RETRY_S = 1.0
"""The `retry_after` for a request that is rejected because the node has reached LIMITS_MAX or KEYS_MAX."""
WARNING_MS = 60_000
"""The minimum interval between warnings that the node has reached LIMITS_MAX or KEYS_MAX."""


class Definition(NamedTuple):
    """The identity of a rate limit on this node.

    It includes the leader's term, because usage from an earlier term is stale: other leaders may have admitted requests since then.
    """

    group: str
    term: int
    name: str
    rate: Rate
    burst: int


class OwnedLimits:
    """The rate limits that this node enforces while it is the leader."""

    def __init__(self, node: HostingNode) -> None:
        self._node = node
        self._timing = LoopTiming(node.clock)
        self._limiters: OrderedDict[Definition, RateLimiter] = OrderedDict()
        self._terms: dict[str, int] = {}
        self._key_count = 0
        self._warning_due_ms = 0

    def method(self) -> Method:
        return Method(self._take, (str, str, int, int, int, str, int), _permissions)

    def _take(
        self, connection: ServerConnection, id: int, group: str, name: str, count: int, period_s: int, burst: int, key: str, cost: int
    ) -> None:
        replica = self._node.replica(group)

        def decide() -> object:
            if not replica.serving:
                raise replica.not_leader()
            return list(self._decide(Definition(group, replica.applier.term, name, Rate(count, period_s), burst), key, cost))

        if not replica.serving:
            raise replica.not_leader()
        replica.read_for(connection, id, decide, Consistency.LINEARIZABLE)

    def _decide(self, limit: Definition, key: str, cost: int) -> RateLimitDecision:
        self._terms[limit.group] = limit.term
        self._sweep_one()
        key = short_key(key)
        limiter = self._limiters.get(limit)
        if limiter is None and len(self._limiters) >= LIMITS_MAX:
            return self._refuse(
                limit, f"this node already tracks {LIMITS_MAX:,} rate limits; use one limiter with many keys instead of many limiter names"
            )
        if self._key_count >= KEYS_MAX and (limiter is None or limiter._state(key) is None):
            return self._refuse(
                limit,
                f"this node already tracks {KEYS_MAX:,} rate limit keys; spread the keys over several groups, or shorten the rate's period",
            )
        if limiter is None:
            limiter = RateLimiter(limit.name, rate=limit.rate, burst=limit.burst, max_keys=KEYS_MAX, clock=self._timing)
            self._limiters[limit] = limiter
        before = limiter._key_count
        try:
            return limiter.take(key, cost=cost)
        finally:
            self._key_count += limiter._key_count - before

    def _sweep_one(self) -> None:
        """Frees the expired keys of the next rate limit in round-robin order, and drops that limit if it is no longer in use."""
        if not self._limiters:
            return
        limit, limiter = self._limiters.popitem(last=False)
        self._key_count -= limiter._key_count
        limiter._forget_expired()
        if limiter._key_count and limit.term == self._terms[limit.group]:
            self._limiters[limit] = limiter
            self._key_count += limiter._key_count

    def _refuse(self, limit: Definition, reason: str) -> RateLimitDecision:
        """Logs that the node cannot track more limits or keys, and returns a rejection. No error is raised, because older clients would
        mistake an error for an outage.
        """
        if (now_ms := self._timing.now_ms()) >= self._warning_due_ms:
            self._warning_due_ms = now_ms + WARNING_MS
            logger().warning("rate limiter is rejecting new keys", name=limit.name, reason=reason)
        return RateLimitDecision(False, 0, FULL_RETRY_S, limit.rate.period_s)


def _permissions(group: str, name: str, *_: object) -> tuple[Permission, ...]:
    """Returns the permissions needed to use a rate limit. Owner mode stores no keys, but requires the same key permissions as the other
    modes.
    """
    return (Permission.of_key(Verb.WRITE, group, prefix_of("limit", name)),)


async def request_decision(client: Client, name: str, rate: Rate, burst: int, key: str, cost: int) -> RateLimitDecision:
    """Requests a decision from the current leader."""
    response = await client.call(
        METHOD, client.group_name, name, rate.count, rate.period_s, burst, key, cost, repeatable=True
    )  # At worst, a retried request is counted twice.
    match response:
        case [bool(allowed), int(remaining), int() | float() | None as retry_after, int() | float() as reset]:
            return RateLimitDecision(allowed, remaining, retry_after, reset)
    raise ProtocolError(f"a rate limit response must be [allowed, remaining, retry_after, reset], got {response!r:.100}")
