"""Hashing without a table: rendezvous, for names that come and go, and jump, for buckets that are numbered."""

from collections.abc import Iterator, Mapping
from itertools import repeat
from math import log

from xxhash import xxh64_intdigest

from quorate.errors import BadRequest
from quorate.primitives.hashing.nodes import Nodes, check_weight, no_nodes, spread, weights_of


class Rendezvous:
    """The key belongs to the node that has the highest score for it. Thaler and Ravishankar, 1998.

    Its shares are exactly as the weights, and a change is made at once; a look-up takes as long as there are nodes."""

    def __init__(self, nodes: Nodes = (), *, zones: Mapping[str, str] | None = None) -> None:
        self._weights: dict[str, float] = {}
        self._zones = dict(zones or {})
        self._classes: dict[float, dict[str, int]] = {}
        """By weight: the nodes of that weight, with the seed of each."""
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
        """One that is there already gets this weight and zone."""
        check_weight(node, weight)
        self.remove(node)
        self._weights[node] = weight
        self._classes.setdefault(weight, {})[node] = xxh64_intdigest(node.encode())
        if zone is not None:
            self._zones[node] = zone

    def remove(self, node: str) -> None:
        """Nothing happens if it is not there."""
        weight = self._weights.pop(node, None)
        if weight is not None:
            self._zones.pop(node, None)
            del self._classes[weight][node]
            if not self._classes[weight]:
                del self._classes[weight]

    def node(self, key: str) -> str:
        """The node that the key belongs to. Unavailable if there is none."""
        data = key.encode()
        best, best_score = "", 0.0
        for weight, seeds in self._classes.items():
            hashes = list(map(xxh64_intdigest, repeat(data), seeds.values()))
            highest = max(hashes)  # of equal weights the highest hash has the highest score: one logarithm is enough
            if (found := score(highest, weight)) > best_score:
                best, best_score = list(seeds)[hashes.index(highest)], found
        if not best_score:
            raise no_nodes()
        return best

    def nodes(self, key: str, *, count: int) -> list[str]:
        """Different nodes for the replicas of a key, its own first: of as many zones as possible. All nodes if there are fewer."""
        data = key.encode()
        scores = {
            node: score(xxh64_intdigest(data, seed), weight) for weight, seeds in self._classes.items() for node, seed in seeds.items()
        }
        zone_count = len({self._zones.get(node, node) for node in scores})
        return spread(iter(sorted(scores, key=scores.__getitem__, reverse=True)), self._zones, zone_count, count)


def score(hashed: int, weight: float) -> float:
    """Above 0. The chance to have the highest one is proportional to the weight."""
    part = ((hashed >> 12) + 0.5) / 2**52  # of 52 bits, so that it is never rounded to 1
    return -weight / log(part)


def jump_hash(key: int | str, buckets: int) -> int:
    """The number of the bucket that the key belongs to, from 0.

    Lamping and Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm", 2014.
    Only the last bucket can be removed; shares are exactly equal. Names are hashed, a number is taken as it is."""
    if buckets < 1:
        raise BadRequest(f"there is at least one bucket, not {buckets!r}")
    state = key if isinstance(key, int) else xxh64_intdigest(key.encode())
    bucket, following = 0, 0
    while following < buckets:
        bucket = following
        state = (state * 2862933555777941757 + 1) % 2**64
        following = int((bucket + 1) * (2**31 / ((state >> 33) + 1)))
    return bucket
