"""Consistent hashing without a table: rendezvous hashing for named nodes, and jump hashing for numbered buckets."""

from collections.abc import Iterator, Mapping
from itertools import repeat
from math import log

from xxhash import xxh64_intdigest

from quorate.inputs.arguments import check_integer
from quorate.primitives.hashing.nodes import Nodes, check_node, no_nodes, spread, weights_of


class Rendezvous:
    """Rendezvous (highest random weight) hashing, which maps a key to the node with the highest score for that key.

    Each node's share of the keys is exactly proportional to its weight, and adding or removing a node takes constant time. A lookup takes
    time proportional to the number of nodes. The object supports `len`, `in` and iteration over its nodes. Source: Thaler and Ravishankar,
    1998.

    Args:
        nodes: The names of the nodes, or a mapping from names to weights.
        zones: The zone of each node. The `nodes` method spreads replicas across zones.

    Raises:
        BadRequest: A weight is not a positive, finite number.
    """

    def __init__(self, nodes: Nodes = (), *, zones: Mapping[str, str] | None = None) -> None:
        self._weights: dict[str, float] = {}
        self._zones = dict(zones or {})
        self._classes: dict[float, dict[str, int]] = {}
        """For each weight, the nodes of that weight with their hash seeds."""
        for node, weight in weights_of(nodes).items():
            self.add(node, weight=weight, zone=self._zones.get(node))

    def __repr__(self) -> str:
        return f"<Rendezvous {len(self._weights)} nodes>"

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
            BadRequest: The weight is not positive and finite.
        """
        check_node(node, weight, zone)
        self.remove(node)
        self._weights[node] = weight
        self._classes.setdefault(weight, {})[node] = xxh64_intdigest(node.encode())
        if zone is not None:
            self._zones[node] = zone

    def remove(self, node: str) -> None:
        """Removes a node, if it is present.

        Args:
            node: The name of the node.
        """
        check_node(node)
        weight = self._weights.pop(node, None)
        if weight is not None:
            self._zones.pop(node, None)
            del self._classes[weight][node]
            if not self._classes[weight]:
                del self._classes[weight]

    def node(self, key: str) -> str:
        """Returns the node that owns a key.

        Args:
            key: The key to look up.

        Raises:
            Unavailable: There are no nodes.
        """
        data = key.encode()
        best, best_score = "", 0.0
        for weight, seeds in self._classes.items():
            hashes = list(map(xxh64_intdigest, repeat(data), seeds.values()))
            highest = max(hashes)  # Among equal weights the highest hash has the highest score, so one logarithm is enough.
            if (found := score(highest, weight)) > best_score:
                best, best_score = list(seeds)[hashes.index(highest)], found
        if not best_score:
            raise no_nodes()
        return best

    def nodes(self, key: str, *, count: int) -> list[str]:
        """Returns distinct nodes for the replicas of a key. The key's owner comes first, and the nodes span as many zones as possible.

        Args:
            key: The key to look up.
            count: The number of nodes to return. If there are fewer nodes, all of them are returned.
        """
        data = key.encode()
        scores = {
            node: score(xxh64_intdigest(data, seed), weight) for weight, seeds in self._classes.items() for node, seed in seeds.items()
        }
        zone_count = len({self._zones.get(node, node) for node in scores})
        return spread(iter(sorted(scores, key=scores.__getitem__, reverse=True)), self._zones, zone_count, count)


def score(hashed: int, weight: float) -> float:
    """Returns a positive score. A node's probability of having the highest score is proportional to its weight."""
    part = ((hashed >> 12) + 0.5) / 2**52  # Only 52 bits are used, so that the fraction is never rounded to 1.
    return -weight / log(part)


def jump_hash(key: int | str, buckets: int) -> int:
    """Maps a key to a numbered bucket with jump consistent hashing.

    All buckets get equal shares. Only the last bucket can be removed. Source: Lamping and Veach, "A Fast, Minimal Memory, Consistent Hash
    Algorithm", 2014.

    Args:
        key: The key. A string is hashed first, and an integer is used directly.
        buckets: The number of buckets.

    Returns:
        The number of the bucket, from 0 to `buckets - 1`.

    Raises:
        BadRequest: `buckets` is less than 1.
    """
    if type(buckets) is not int or buckets < 1:
        check_integer(buckets, "buckets", minimum=1)
    state = key if isinstance(key, int) else xxh64_intdigest(key.encode())
    bucket, following = 0, 0
    while following < buckets:
        bucket = following
        state = (state * 2862933555777941757 + 1) % 2**64
        following = int((bucket + 1) * (2**31 / ((state >> 33) + 1)))
    return bucket
