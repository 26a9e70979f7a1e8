"""The hash ring. Each node has many points on a circle, and a key belongs to the node of the first point at or after the key's hash.

When a node is removed, only that node's keys move. When a node is added, all keys that move go to the new node.

Sources: Karger et al., "Consistent Hashing and Random Trees", 1997; Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded
Loads", 2016.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import md5
from math import ceil, fsum
from struct import pack, unpack

from xxhash import xxh64_intdigest

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_number
from quorate.primitives.hashing.nodes import Nodes, check_node, no_nodes, spread, weights_of

POINTS = 160
"""The number of points (virtual nodes) for a node of weight 1. With 100 nodes, the busiest node gets about 20% more keys than average."""
POINTS_MAX = 1_000_000
"""The maximum number of points on a ring. That many points take about 150 MB."""
PREFIX_BITS_MAX = 18
"""The maximum length in bits of the hash prefixes in the lookup table. At this length, the table takes 2 MB."""
ROUNDING = 1e-9
"""A tolerance for floating-point error, so that, for example, a load bound of exactly 11 is not rounded up to 12."""

Table = tuple[list[str | None], int, list[int], list[str]]
"""A ring's lookup table, as a tuple of four fields.

- The owning node for each hash prefix, or None if a point lies within that prefix.
- The number of hash bits after the prefix.
- All points, in ascending order.
- The node that owns each point.

A ring replaces its table atomically, so another thread sees the nodes either before or after a change.
"""


class HashRing:
    """A consistent hash ring with virtual nodes.

    When a node is removed, only that node's keys move. When a node is added, all keys that move go to the new node. The ring supports
    `len`, `in` and iteration over its nodes.

    Args:
        nodes: The names of the nodes, or a mapping from names to weights.
        zones: The zone of each node. The `nodes` method spreads replicas across zones.

    Raises:
        BadRequest: A weight is not positive and finite, or the ring would have more than 1,000,000 points.

    Example:
        ```python
        ring = HashRing({"cache-1": 1, "cache-2": 2})
        server = ring.node("user/42")
        ```
    """

    _hash: Callable[[bytes], int] = staticmethod(xxh64_intdigest)
    _hash_bits = 64

    def __init__(self, nodes: Nodes = (), *, zones: Mapping[str, str] | None = None) -> None:
        self._weights: dict[str, float] = {}
        self._zones = dict(zones or {})
        self._zone_count = 0
        self._point_counts: dict[str, int] = {}
        self._points: list[tuple[int, str]] = []
        self._table: Table = [None], self._hash_bits, [], []
        self._change(weights_of(nodes))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {len(self._weights)} nodes, {len(self._points):,} points>"

    def __len__(self) -> int:
        return len(self._weights)

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._weights))

    def __contains__(self, node: object) -> bool:
        return node in self._weights

    def add(self, node: str, *, weight: float = 1, zone: str | None = None) -> None:
        """Adds a node, or updates the weight and zone of an existing one.

        Args:
            node: The name of the node.
            weight: The relative share of the keys.
            zone: The zone of the node.

        Raises:
            BadRequest: The weight is not positive and finite, or the ring would have too many points.
        """
        check_node(node, weight, zone)
        before = self._zones.pop(node, None)
        if zone is not None:
            self._zones[node] = zone
        try:
            self._change({**self._weights, node: weight})
        except BadRequest:
            if before is not None:
                self._zones[node] = before
            raise

    def remove(self, node: str) -> None:
        """Removes a node, if it is present.

        Args:
            node: The name of the node.
        """
        check_node(node)
        if node in self._weights:
            self._zones.pop(node, None)
            self._change({name: weight for name, weight in self._weights.items() if name != node})

    def node(self, key: str) -> str:
        """Returns the node that owns a key.

        Args:
            key: The key to look up.

        Raises:
            Unavailable: There are no nodes.
        """
        hashed = self._hash(key.encode())
        prefixes, shift, points, owners = self._table
        try:
            return prefixes[hashed >> shift] or owners[bisect_left(points, hashed)]
        except IndexError:
            raise no_nodes() from None

    def nodes(self, key: str, *, count: int) -> list[str]:
        """Returns distinct nodes for the replicas of a key. The key's owner comes first, and the nodes span as many zones as possible.

        Args:
            key: The key to look up.
            count: The number of nodes to return. If there are fewer nodes, all of them are returned.
        """
        return spread(self.walk(key), self._zones, self._zone_count, count)

    def bounded_node(self, key: str, loads: Mapping[str, int], *, epsilon: float = 0.25) -> str:
        """Returns the first node at or after a key's position that has spare capacity (consistent hashing with bounded loads).

        A node has spare capacity if its load, including this key, is at most `1 + epsilon` times the weighted average load, rounded up.

        Args:
            key: The key to look up.
            loads: The current load of each node, which the caller tracks.
            epsilon: The fraction by which a node's load is allowed to exceed the average.

        Raises:
            BadRequest: `epsilon` is negative.
            Unavailable: There are no nodes.
        """
        check_number(epsilon, "epsilon", minimum=0)
        total = sum(loads.get(node, 0) for node in self._point_counts) + 1
        allowed = (1 + epsilon) * total / (sum(self._weights[node] for node in self._point_counts) or 1)
        for node in self.walk(key):
            if loads.get(node, 0) < ceil(allowed * self._weights[node] - ROUNDING):
                return node
        raise no_nodes()

    def position(self, key: str) -> float:
        """Returns the position of a key on the ring, from 0 to 1.

        Args:
            key: The key to look up.
        """
        return self._hash(key.encode()) / (1 << self._hash_bits)

    def arcs(self) -> Iterator[tuple[float, float, str]]:
        """Yields the arcs of the ring.

        Yields:
            A tuple `(start, end, node)`. The node owns the keys whose `position` lies between `start` and `end`.
        """
        _, _, points, owners = self._table
        begin = 0.0
        for end, owner in zip([*(point / (1 << self._hash_bits) for point in points), 1.0], owners):
            yield begin, end, owner
            begin = end

    def shares(self) -> dict[str, float]:
        """Returns the fraction of the key space that each node owns."""
        shares = dict.fromkeys(self._weights, 0.0)
        for begin, end, node in self.arcs():
            shares[node] += end - begin
        return shares

    def walk(self, key: str) -> Iterator[str]:
        """Walks the ring from a key's position, and yields each node the first time that one of its points is reached.

        Args:
            key: The key to start from.
        """
        hashed = self._hash(key.encode())
        _, _, points, owners = self._table
        start = bisect_left(points, hashed)
        seen = set[str]()
        for part in (range(start, len(owners)), range(start)):
            for at in part:
                if owners[at] not in seen:
                    seen.add(owners[at])
                    yield owners[at]

    def _change(self, weights: dict[str, float]) -> None:
        """Replaces the set of nodes. Points are recomputed only for the nodes whose number of points changes."""
        counts = self._count_points(weights)
        if sum(counts.values()) > POINTS_MAX:
            raise BadRequest(
                f"a ring can have at most {POINTS_MAX:,} points, got {sum(counts.values()):,}; a node of weight 1 has {POINTS} "
                "points, so use smaller weights or fewer nodes"
            )
        changed = {name for name in {*counts, *self._point_counts} if counts.get(name) != self._point_counts.get(name)}
        points = [point for point in self._points if point[1] not in changed]
        for name in changed & counts.keys():
            points += ((point, name) for point in self._points_of(name, counts[name]))
        self._sort(points, weights)
        self._weights, self._point_counts, self._points = weights, counts, points
        self._zone_count = len({self._zones.get(name, name) for name in counts})
        self._table = self._index(points)

    def _sort(self, points: list[tuple[int, str]], nodes: Iterable[str]) -> None:
        """Sorts the points. Ties are broken by node name, so that the order in which nodes were added does not matter."""
        points.sort()

    def _index(self, points: list[tuple[int, str]]) -> Table:
        if not points:
            return [None], self._hash_bits, [], []
        bits = min(len(points).bit_length() + 3, PREFIX_BITS_MAX)  # Seven of eight lookups are resolved by the prefix table.
        shift = self._hash_bits - bits
        prefixes: list[str | None] = []
        for point, owner in points:
            if (gap := (point >> shift) - len(prefixes)) >= 0:
                prefixes += [owner] * gap
                prefixes.append(None)
        first = points[0][1]  # The ring wraps around after the last point.
        prefixes += [first] * (2**bits - len(prefixes))
        return prefixes, shift, [point for point, _ in points], [*(owner for _, owner in points), first]

    def _count_points(self, weights: Mapping[str, float]) -> dict[str, int]:
        return {name: max(1, round(weight * POINTS)) for name, weight in weights.items()}

    def _points_of(self, node: str, count: int) -> Iterable[int]:
        name = node.encode()
        return (xxh64_intdigest(name, number) for number in range(count))


def first_word(key: bytes) -> int:
    return int.from_bytes(md5(key, usedforsecurity=False).digest()[:4], "little")


def float32(number: float) -> float:
    """Rounds to the nearest C `float`."""
    rounded: float = unpack("f", pack("f", number))[0]
    return rounded


class Ketama(HashRing):
    """A hash ring that is compatible with libketama, and has the interface of `HashRing`.

    Given the same "host:port" names, weights and order, this ring maps every key to the same server as libketama does. As in libketama, a
    server's points depend on its share of the total weight. Adding or removing a server can therefore move a few keys between the other
    servers. A server with less than 1/40 of the average weight gets no keys.

    Args:
        nodes: The names of the servers, or a mapping from names to weights.
        zones: The zone of each server. The `nodes` method spreads replicas across zones.
    """

    _hash = staticmethod(first_word)
    _hash_bits = 32

    def _count_points(self, weights: Mapping[str, float]) -> dict[str, int]:
        # libketama computes a share in 32-bit floats and rounds the product to 32 bits again. For example, with 61 servers of equal weight,
        # each server gets 39 digests instead of 40.
        total = fsum(weights.values())
        is_integral = total < 2**64 and all(weight % 1 == 0 for weight in weights.values())  # libketama supports only integer weights.
        shares = {name: float32(weight) / float32(total) if is_integral else weight / total for name, weight in weights.items()}
        digests = {name: int(float32(float32(share) * (POINTS / 4) * len(weights))) for name, share in shares.items()}
        return {name: count * 4 for name, count in digests.items() if count}

    def _sort(self, points: list[tuple[int, str]], nodes: Iterable[str]) -> None:
        """Sorts the points. If two servers share a point, the server listed first owns it, as in libketama with glibc's stable qsort."""
        positions = {name: position for position, name in enumerate(nodes)}
        points.sort(key=lambda point: point[0] << 32 | positions[point[1]])

    def _points_of(self, node: str, count: int) -> Iterable[int]:
        for number in range(count // 4):
            yield from unpack("<4I", md5(f"{node}-{number}".encode(), usedforsecurity=False).digest())
