"""How a balancer chooses: each policy is a rule over the instances that are available."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from math import ceil, exp
from random import Random
from typing import Any, Generic, Literal, TypeVar

from quorate.errors import BadRequest
from quorate.primitives.balancing.instances import Instance, Member
from quorate.primitives.balancing.pools import LoadPool, Pool, RotatingPool, SummingPool, WeightedPool
from quorate.primitives.hashing.maglev import Maglev
from quorate.primitives.hashing.rendezvous import Rendezvous
from quorate.primitives.hashing.ring import HashRing

PolicyName = Literal[
    "p2c", "round-robin", "random", "least-connections", "peak-ewma", "ring", "bounded-ring", "maglev", "rendezvous"
]  # POLICIES, at the end, has their classes

DECAY_NS = 10 * 10**9
"""A latency that is so old counts a third (1/e), as in Finagle."""
UNKNOWN_NS = 10**9
"""How long a call takes at an instance that has not answered any yet: it gets one, and more when that has ended."""
EPSILON = 0.25
"""How far above the average the load of an instance may be on a bounded ring."""
REHASH_COUNT_MAX = 32
"""Maglev lookups for a key whose instance is unavailable. With half of the instances unavailable, all fail for one key in 2**32."""

P = TypeVar("P", bound=Pool)


class Policy(ABC, Generic[P]):
    """`now`: in nanoseconds."""

    pool_type: type[P]
    by_key = False
    """The same key gets the same instance."""

    def __init__(self, rng: Random, now: Callable[[], int]) -> None:
        self._rng = rng
        self._now = now

    @abstractmethod
    def choose(self, pool: P, key: str, excluded: Collection[Member]) -> Member:
        """One member of the pool. `excluded` is some of its members, but not all."""

    def change(self, instances: Iterable[Instance]) -> None:
        """Receives all instances, available or not. The balancer calls it before the first `choose`."""

    def record(self, member: Member, elapsed_ns: int, succeeded: bool | None) -> None:
        """A call has ended. `succeeded`: None if it was given up."""


class RoundRobin(Policy[RotatingPool]):
    """In turn, and by weight: one of weight 5 beside two of 1 gets a a b a c a a (smooth weighted round robin, as in nginx)."""

    pool_type = RotatingPool

    def choose(self, pool: RotatingPool, key: str, excluded: Collection[Member]) -> Member:
        return pool.next(excluded)


class AtRandom(Policy[WeightedPool]):
    pool_type = WeightedPool

    def choose(self, pool: WeightedPool, key: str, excluded: Collection[Member]) -> Member:
        return pool.draw(self._rng, excluded)


class LeastConnections(Policy[LoadPool]):
    """Of those with the fewest calls in flight for their weight, one at random."""

    pool_type = LoadPool

    def choose(self, pool: LoadPool, key: str, excluded: Collection[Member]) -> Member:
        return pool.draw_idlest(self._rng, excluded)


class PowerOfTwoChoices(Policy[WeightedPool]):
    """The less loaded of two that are drawn at random. Mitzenmacher, 2001: nearly as even as the least loaded of all, and many clients do
    not run to the same one."""

    pool_type = WeightedPool

    def choose(self, pool: WeightedPool, key: str, excluded: Collection[Member]) -> Member:
        one, other = pool.draw(self._rng, excluded), pool.draw(self._rng, excluded)
        if one is other and len(pool) > len(excluded) + 1:
            other = pool.draw(self._rng, [*excluded, one])
        return other if self._cost(other) < self._cost(one) else one

    def _cost(self, member: Member) -> float:
        return member.load


class PeakEwma(PowerOfTwoChoices):
    """Of two the one that would answer sooner: its latency times the calls that are in flight there.

    The latency is an average that forgets with time, but follows every higher one at once. As in Finagle."""

    def _cost(self, member: Member) -> float:
        if not member.cost_ns:
            return UNKNOWN_NS * member.load
        # It decays while nobody asks, so that an instance that was slow gets another chance.
        latency_ns = member.cost_ns * exp((member.cost_at_ns - self._now()) / DECAY_NS)
        return latency_ns * (member.in_flight + 1) / member.instance.weight

    def record(self, member: Member, elapsed_ns: int, succeeded: bool | None) -> None:
        if succeeded is False:  # who fails fast is not fast
            member.cost_ns = max(elapsed_ns, member.cost_ns or UNKNOWN_NS)
        elif elapsed_ns >= member.cost_ns:
            member.cost_ns = elapsed_ns
        elif succeeded is None:
            return  # it would have taken longer, nobody knows how long
        else:
            kept = exp((member.cost_at_ns - self._now()) / DECAY_NS)
            member.cost_ns = member.cost_ns * kept + elapsed_ns * (1 - kept)
        member.cost_at_ns = self._now()


class OnRing(Policy[SummingPool]):
    """The first available one on a hash ring."""

    pool_type = SummingPool
    by_key = True

    def change(self, instances: Iterable[Instance]) -> None:
        self._ring = HashRing({instance.address: instance.weight for instance in instances})

    def choose(self, pool: SummingPool, key: str, excluded: Collection[Member]) -> Member:
        return next(member for member in found_in(pool, self._ring.walk(key), excluded) if self._has_room(member))

    def _has_room(self, member: Member) -> bool:
        return True


class OnBoundedRing(OnRing):
    """The same, but passing over those that have a quarter more calls in flight than the average."""

    def choose(self, pool: SummingPool, key: str, excluded: Collection[Member]) -> Member:
        total = 1 + pool.in_flight - sum(member.in_flight for member in excluded)
        weight = pool.weight - sum(member.instance.weight for member in excluded)
        self._allowed = (1 + EPSILON) * total / weight
        return super().choose(pool, key, excluded)

    def _has_room(self, member: Member) -> bool:
        return member.in_flight < ceil(self._allowed * member.instance.weight)


class ByRendezvous(Policy[Pool]):
    """The available one with the highest score for the key. Each choice scores every instance."""

    pool_type = Pool
    by_key = True

    def change(self, instances: Iterable[Instance]) -> None:
        self._scores = Rendezvous({instance.address: instance.weight for instance in instances})

    def choose(self, pool: Pool, key: str, excluded: Collection[Member]) -> Member:
        best = next(found_in(pool, [self._scores.node(key)], excluded), None)
        return best or next(found_in(pool, self._scores.nodes(key, count=len(self._scores)), excluded))


class ByMaglev(ByRendezvous):
    """The one in the table; while that is not available, another for each key."""

    def change(self, instances: Iterable[Instance]) -> None:
        instances = list(instances)
        self._table = Maglev(instance.address for instance in instances)
        super().change(instances)

    def choose(self, pool: Pool, key: str, excluded: Collection[Member]) -> Member:
        addresses = (self._table.node(f"{key}#{number}" if number else key) for number in range(REHASH_COUNT_MAX))
        return next(found_in(pool, addresses, excluded), None) or super().choose(pool, key, excluded)


def found_in(pool: Pool, addresses: Iterable[str], excluded: Collection[Member]) -> Iterator[Member]:
    """The members with these addresses, in order, without those that are excluded."""
    return (member for address in addresses if (member := pool.by_address.get(address)) is not None and member not in excluded)


POLICIES: dict[str, type[Policy[Any]]] = {
    "p2c": PowerOfTwoChoices,
    "round-robin": RoundRobin,
    "random": AtRandom,
    "least-connections": LeastConnections,
    "peak-ewma": PeakEwma,
    "ring": OnRing,
    "bounded-ring": OnBoundedRing,
    "maglev": ByMaglev,
    "rendezvous": ByRendezvous,
}


def policy_of(name: str, rng: Random, now: Callable[[], int]) -> Policy[Any]:
    if name not in POLICIES:
        raise BadRequest(f"a policy is one of {', '.join(POLICIES)}, not {name!r}")
    return POLICIES[name](rng, now)
