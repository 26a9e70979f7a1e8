"""The pools of instances that a policy chooses from. Each kind of pool maintains the index that its policies need.

Invariant: the time to add, remove or choose a member does not depend on the number of members.
"""

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field
from math import ceil, log2
from random import Random

from quorate.primitives.balancing.instances import Member


class IndexedSet:
    """A set that supports indexing, for uniform random sampling."""

    __slots__ = ("members", "positions")

    def __init__(self) -> None:
        self.members: list[Member] = []
        self.positions: dict[Member, int] = {}

    def add(self, member: Member) -> None:
        self.positions[member] = len(self.members)
        self.members.append(member)

    def remove(self, member: Member) -> None:
        position, last = self.positions.pop(member), self.members.pop()
        if last is not member:
            self.members[position] = last
            self.positions[last] = position


class Pool:
    """A set of members, indexed by address. A member's weight does not change while it is in a pool."""

    def __init__(self) -> None:
        self.by_address: dict[str, Member] = {}

    def __len__(self) -> int:
        return len(self.by_address)

    def add(self, member: Member) -> None:
        self.by_address[member.instance.address] = member

    def remove(self, member: Member) -> None:
        del self.by_address[member.instance.address]

    def on_load_changed(self, member: Member, change: int) -> None:
        """Updates the index after a member's number of calls in flight has changed. `change` is the difference."""


class WeightedPool(Pool):
    """A pool that draws members in proportion to their weight, using rejection sampling.

    Weights are grouped by powers of two, so that most samples are accepted.
    """

    def __init__(self) -> None:
        super().__init__()
        self._bags: dict[float, IndexedSet] = {}
        """The members, grouped by their weight rounded up to a power of two."""

    def add(self, member: Member) -> None:
        super().add(member)
        if (bound := weight_bound(member)) not in self._bags:
            self._bags[bound] = IndexedSet()
        self._bags[bound].add(member)

    def remove(self, member: Member) -> None:
        super().remove(member)
        bag = self._bags[bound := weight_bound(member)]
        bag.remove(member)
        if not bag.members:
            del self._bags[bound]

    def draw(self, rng: Random, excluded: Collection[Member] = ()) -> Member:
        """Returns a weighted random member that is not in `excluded`. At least one such member must exist."""
        if excluded:
            for member in excluded:
                self.remove(member)
            drawn = self.draw(rng)
            for member in excluded:
                self.add(member)
            return drawn
        bags = self._bags
        while True:
            if len(bags) == 1:
                [(bound, bag)] = bags.items()
            else:
                [(bound, bag)] = rng.choices(list(bags.items()), [bound * len(bag.members) for bound, bag in bags.items()])
            member = bag.members[int(rng.random() * len(bag.members))]
            if member.instance.weight >= bound or rng.random() * bound < member.instance.weight:
                return member


def weight_bound(member: Member) -> float:
    return 2.0 ** ceil(log2(member.instance.weight))


class LoadPool(WeightedPool):
    """A pool that groups its members by their `next_load`, for finding the least loaded member."""

    def __init__(self) -> None:
        super().__init__()
        self._by_load: dict[float, WeightedPool] = {}

    def add(self, member: Member) -> None:
        super().add(member)
        self._index(member)

    def remove(self, member: Member) -> None:
        super().remove(member)
        self._unindex(member, member.next_load)

    def on_load_changed(self, member: Member, change: int) -> None:
        self._unindex(member, (member.in_flight + 1 - change) / member.instance.weight)
        self._index(member)

    def draw_idlest(self, rng: Random, excluded: Collection[Member]) -> Member:
        for member in excluded:
            self.remove(member)
        drawn = self._by_load[min(self._by_load)].draw(rng)
        for member in excluded:
            self.add(member)
        return drawn

    def _index(self, member: Member) -> None:
        if (load := member.next_load) not in self._by_load:
            self._by_load[load] = WeightedPool()
        self._by_load[load].add(member)

    def _unindex(self, member: Member, load: float) -> None:
        self._by_load[load].remove(member)
        if not self._by_load[load]:
            del self._by_load[load]


class SummingPool(Pool):
    """A pool that tracks the total weight of its members and their total number of calls in flight."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = 0.0
        self.in_flight = 0

    def add(self, member: Member) -> None:
        super().add(member)
        self.weight += member.instance.weight
        self.in_flight += member.in_flight

    def remove(self, member: Member) -> None:
        super().remove(member)
        self.weight -= member.instance.weight
        self.in_flight -= member.in_flight

    def on_load_changed(self, member: Member, change: int) -> None:
        self.in_flight += change


@dataclass(slots=True)
class Rotation:
    """A group of members that have the same weight, kept in the order in which they will be chosen."""

    weight: float
    credit: float
    """The round-robin credit (nginx's `current_weight`) of the members that have not been chosen in the current cycle."""
    served_count: int = 0
    members: OrderedDict[Member, None] = field(default_factory=OrderedDict)


class RotatingPool(Pool):
    """A pool that implements nginx's smooth weighted round robin.

    Members of equal weight are chosen in rotation, so one credit counter per distinct weight is enough.
    """

    def __init__(self) -> None:
        super().__init__()
        self._rotations: dict[float, Rotation] = {}

    def add(self, member: Member) -> None:
        super().add(member)
        if (weight := member.instance.weight) not in self._rotations:
            # Only the differences between credits matter, and their common level drifts as members are added and removed.
            self._rotations[weight] = Rotation(weight, next((each.credit for each in self._rotations.values()), 0.0))
        self._rotations[weight].members[member] = None

    def remove(self, member: Member) -> None:
        super().remove(member)
        rotation = self._rotations[member.instance.weight]
        del rotation.members[member]
        if not rotation.members:
            del self._rotations[rotation.weight]

    def next(self, excluded: Collection[Member]) -> Member:
        total, chosen, richest = 0.0, None, None
        for rotation in self._rotations.values():
            if (first := next((member for member in rotation.members if member not in excluded), None)) is not None:
                rotation.credit += rotation.weight
                total += rotation.weight * len(rotation.members)
                if richest is None or rotation.credit > richest.credit:
                    chosen, richest = first, rotation
        assert richest is not None and chosen is not None, "at least one member must not be excluded"
        richest.members.move_to_end(chosen)
        richest.served_count += 1
        if richest.served_count >= len(richest.members):
            richest.served_count = 0
            richest.credit -= total
        return chosen
