"""The load balancing policies. Each policy chooses one of the available instances for a call."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from math import ceil, exp
from random import Random
from typing import Any, Literal

from quorate.inputs.arguments import check_choice
from quorate.primitives.balancing.instances import Instance, Member
from quorate.primitives.balancing.pools import LoadPool, Pool, RotatingPool, SummingPool, WeightedPool
from quorate.primitives.hashing.maglev import Maglev
from quorate.primitives.hashing.rendezvous import Rendezvous
from quorate.primitives.hashing.ring import HashRing

PolicyName = Literal[
    "p2c", "round-robin", "random", "least-connections", "peak-ewma", "ring", "bounded-ring", "maglev", "rendezvous"
]  # POLICIES, at the end of this module, maps the names to classes.

DECAY_NS = 10 * 10**9
"""The decay time of the peak EWMA latency estimate. A latency sample of this age has a weight of 1/e, as in Finagle."""
UNKNOWN_LATENCY_NS = 10**9
"""The assumed latency of an instance that has not responded yet.

Such an instance receives one call, and receives further calls only after that first call has finished.
"""
EPSILON = 0.25
"""The fraction by which an instance's load is allowed to exceed the average under the "bounded-ring" policy."""
REHASH_COUNT_MAX = 32
"""The maximum number of Maglev lookups for a key whose instance is unavailable.

With half of the instances unavailable, the probability that all lookups fail is 1 in 2**32.
"""


class BalancingPolicy[P: Pool](ABC):
    """The base class of load balancing policies. `now` returns the time in nanoseconds."""

    pool_type: type[P]
    by_key = False
    """True if the policy hashes a key, so that equal keys go to the same instance."""

    def __init__(self, rng: Random, now: Callable[[], int]) -> None:
        self._rng = rng
        self._now = now

    @abstractmethod
    def choose(self, pool: P, key: str, excluded: Collection[Member]) -> Member:
        """Returns one member of the pool that is not in `excluded`. At least one such member must exist."""

    def change(self, instances: Iterable[Instance]) -> None:  # noqa: B027
        """Updates the policy with the full set of instances, whether available or not. The balancer calls this before the first
        `choose`.
        """

    def record(self, member: Member, elapsed_ns: int, succeeded: bool | None) -> None:  # noqa: B027
        """Records the end of a call. `succeeded` is None if the call was abandoned."""


class RoundRobin(BalancingPolicy[RotatingPool]):
    """Smooth weighted round robin, as in nginx.

    For example, instances a, b and c with weights 5, 1 and 1 are chosen in the order a, a, b, a, c, a, a.
    """

    pool_type = RotatingPool

    def choose(self, pool: RotatingPool, key: str, excluded: Collection[Member]) -> Member:
        return pool.next(excluded)


class WeightedRandom(BalancingPolicy[WeightedPool]):
    pool_type = WeightedPool

    def choose(self, pool: WeightedPool, key: str, excluded: Collection[Member]) -> Member:
        return pool.draw(self._rng, excluded)


def is_less_loaded(member: Member, drawn: Member) -> bool:
    """Returns True if a call should go to `member` instead of the member that was drawn by weight.

    The present load alone would favour small weights, because an idle member always wins. The next load alone would starve them.
    """
    return member.load < drawn.load and member.next_load < drawn.next_load


class LeastConnections(BalancingPolicy[LoadPool]):
    """Chooses randomly among the members with the fewest calls in flight relative to their weight."""

    pool_type = LoadPool

    def choose(self, pool: LoadPool, key: str, excluded: Collection[Member]) -> Member:
        drawn, idlest = pool.draw(self._rng, excluded), pool.draw_idlest(self._rng, excluded)
        return idlest if is_less_loaded(idlest, drawn) else drawn


class PowerOfTwoChoices(BalancingPolicy[WeightedPool]):
    """Chooses the less loaded of two random members (Mitzenmacher, 2001).

    This spreads load almost as evenly as always choosing the least loaded member, but avoids having all clients choose the same member.
    """

    pool_type = WeightedPool

    def choose(self, pool: WeightedPool, key: str, excluded: Collection[Member]) -> Member:
        one, other = pool.draw(self._rng, excluded), pool.draw(self._rng, excluded)
        if one is other and len(pool) > len(excluded) + 1:
            other = pool.draw(self._rng, [*excluded, one])
        return other if self._is_better(other, one) else one

    def _is_better(self, member: Member, drawn: Member) -> bool:
        return is_less_loaded(member, drawn)


class PeakEwma(PowerOfTwoChoices):
    """Picks two random members and chooses the one with the lower cost, as in Finagle. The cost is the latency multiplied by the number of
    calls in flight.

    The latency estimate is an exponentially weighted moving average that jumps immediately to any higher sample.
    """

    def _is_better(self, member: Member, drawn: Member) -> bool:
        # A smaller weight is a handicap. A larger one is no advantage, because the draw has already favoured it.
        return self._cost(member, max(1, drawn.instance.weight / member.instance.weight)) < self._cost(drawn)

    def _cost(self, member: Member, handicap: float = 1) -> float:
        if not member.cost_ns:
            return UNKNOWN_LATENCY_NS * member.in_flight * handicap
        # The estimate decays while the member is idle, so that an instance that was slow gets another chance.
        latency_ns = member.cost_ns * exp((member.cost_at_ns - self._now()) / (DECAY_NS * handicap))
        return latency_ns * (member.in_flight + 1) * handicap

    def record(self, member: Member, elapsed_ns: int, succeeded: bool | None) -> None:
        if succeeded is False:  # Even a fast failure raises the estimate, because not every broken instance can be ejected.
            member.cost_ns = max(elapsed_ns, member.cost_ns, min(2 * member.cost_ns, UNKNOWN_LATENCY_NS) or UNKNOWN_LATENCY_NS)
        elif elapsed_ns >= member.cost_ns:
            member.cost_ns = elapsed_ns
        elif succeeded is None:
            return  # The call was abandoned, so its real latency is unknown.
        else:
            kept = exp((member.cost_at_ns - self._now()) / DECAY_NS)
            member.cost_ns = member.cost_ns * kept + elapsed_ns * (1 - kept)
        member.cost_at_ns = self._now()


class RingHash(BalancingPolicy[SummingPool]):
    """Chooses the first available member that follows the key's position on a hash ring."""

    pool_type = SummingPool
    by_key = True

    def change(self, instances: Iterable[Instance]) -> None:
        self._ring = HashRing({instance.address: instance.weight for instance in instances})

    def choose(self, pool: SummingPool, key: str, excluded: Collection[Member]) -> Member:
        return next(member for member in members_at(pool, self._ring.walk(key), excluded) if self._has_room(member))

    def _has_room(self, member: Member) -> bool:
        return True


class BoundedRingHash(RingHash):
    """A hash ring with bounded loads. It skips a member if the member's number of calls in flight exceeds the average by 25%."""

    def choose(self, pool: SummingPool, key: str, excluded: Collection[Member]) -> Member:
        total = 1 + pool.in_flight - sum(member.in_flight for member in excluded)
        weight = pool.weight - sum(member.instance.weight for member in excluded)
        self._allowed = (1 + EPSILON) * total / weight
        return super().choose(pool, key, excluded)

    def _has_room(self, member: Member) -> bool:
        return member.in_flight < ceil(self._allowed * member.instance.weight)


class RendezvousHash(BalancingPolicy[Pool]):
    """Chooses the available member with the highest score for the key. Each choice scores every instance."""

    pool_type = Pool
    by_key = True

    def change(self, instances: Iterable[Instance]) -> None:
        self._scores = Rendezvous({instance.address: instance.weight for instance in instances})

    def choose(self, pool: Pool, key: str, excluded: Collection[Member]) -> Member:
        best = next(members_at(pool, [self._scores.node(key)], excluded), None)
        return best or next(members_at(pool, self._scores.nodes(key, count=len(self._scores)), excluded))


class MaglevHash(RendezvousHash):
    """Chooses the member that the Maglev table assigns to the key.

    If that member is unavailable, the key is rehashed, so the member's keys are spread over the remaining members.
    """

    def change(self, instances: Iterable[Instance]) -> None:
        instances = list(instances)
        self._table = Maglev(instance.address for instance in instances)
        super().change(instances)

    def choose(self, pool: Pool, key: str, excluded: Collection[Member]) -> Member:
        addresses = (self._table.node(f"{key}#{number}" if number else key) for number in range(REHASH_COUNT_MAX))
        return next(members_at(pool, addresses, excluded), None) or super().choose(pool, key, excluded)


def members_at(pool: Pool, addresses: Iterable[str], excluded: Collection[Member]) -> Iterator[Member]:
    """Yields the members with these addresses in order, except those that are excluded."""
    return (member for address in addresses if (member := pool.by_address.get(address)) is not None and member not in excluded)


POLICIES: dict[str, type[BalancingPolicy[Any]]] = {
    "p2c": PowerOfTwoChoices,
    "round-robin": RoundRobin,
    "random": WeightedRandom,
    "least-connections": LeastConnections,
    "peak-ewma": PeakEwma,
    "ring": RingHash,
    "bounded-ring": BoundedRingHash,
    "maglev": MaglevHash,
    "rendezvous": RendezvousHash,
}


def policy_of(name: str, rng: Random, now: Callable[[], int]) -> BalancingPolicy[Any]:
    check_choice(name, "policy", POLICIES)
    return POLICIES[name](rng, now)
