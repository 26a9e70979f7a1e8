"""Limits that one process decides about: the node that leads, in its memory, without the log.

The rule: only a node that has just confirmed that it leads lets anything through. A new leader begins with nothing used.
"""

from typing import TYPE_CHECKING

from quorate.cluster.replicated_log import Consistency
from quorate.cluster.runtime.services import HostingNode
from quorate.cluster.runtime.timing import LoopTiming
from quorate.cluster.wire.errors import Overloaded, ProtocolError
from quorate.cluster.wire.needs import Need, Verb
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.primitives.limiting.limiter import Decision, Limiter
from quorate.primitives.limiting.rate import Rate
from quorate.primitives.places.place import prefix_of

if TYPE_CHECKING:
    from quorate.cluster.client import Client

METHOD = "limit_take"
LIMITS_MAX = 10_000
"""Names of limits. Each may have any number of keys, which are forgotten when they are not used."""


class OwnedLimits:
    """Those that this node decides about while it leads."""

    def __init__(self, node: HostingNode) -> None:
        self._node = node
        self._timing = LoopTiming(node.clock)
        self._limiters: dict[tuple[str, int, str, Rate, int], Limiter] = {}

    def method(self) -> Method:
        return Method(self._take, (str, str, int, int, int, str, int), _needs)

    def _take(
        self, connection: ServerConnection, id: int, group: str, name: str, count: int, period_s: int, burst: int, key: str, cost: int
    ) -> None:
        replica = self._node.replica(group)

        def decide() -> object:
            if not replica.serving:
                raise replica.not_leader()
            return list(self._limiter(group, replica.applier.term, name, Rate(count, period_s), burst).take(key, cost=cost))

        if not replica.serving:
            raise replica.not_leader()
        replica.read_for(connection, id, decide, Consistency.LINEARIZABLE)

    def _limiter(self, group: str, term: int, name: str, rate: Rate, burst: int) -> Limiter:
        """Of this term: what was used in an earlier one says nothing about what others let through since."""
        limiter = self._limiters.get(defined := (group, term, name, rate, burst))
        if limiter is None:
            if len(self._limiters) >= LIMITS_MAX:
                self._limiters = {each: limiter for each, limiter in self._limiters.items() if each[0] != group or each[1] == term}
            if len(self._limiters) >= LIMITS_MAX:
                raise Overloaded(f"{self._node.name} decides about {LIMITS_MAX:,} limits already: use keys of one limit instead of names")
            limiter = self._limiters[defined] = Limiter(name, rate=rate, burst=burst, clock=self._timing)
        return limiter


def _needs(group: str, name: str, *_: object) -> tuple[Need, ...]:
    """As if it were kept in keys, like the limits of the other modes."""
    return (Need.of_key(Verb.WRITE, group, prefix_of("limit", name)),)


async def ask(client: "Client", name: str, rate: Rate, burst: int, key: str, cost: int) -> Decision:
    """The leader, whoever that is."""
    answer = await client.call(
        METHOD, client.group_name, name, rate.count, rate.period_s, burst, key, cost, repeatable=True
    )  # repeated, it is at worst counted twice
    match answer:
        case [bool(allowed), int(remaining), int() | float() | None as retry_after, int() | float() as reset]:
            return Decision(allowed, remaining, retry_after, reset)
    raise ProtocolError(f"the answer of a limit is [allowed, remaining, retry_after, reset], not {answer!r:.100}")
