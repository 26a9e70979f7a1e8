"""Maglev hashing: a table of nodes in which a key is looked up by its hash. The fastest, and the most even.

Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer", 2016, section 3.4. Each node has an order of preference over
all entries, and they take turns in choosing. The price is that a change of nodes also moves some keys of the others.
"""

from collections.abc import Iterable, Iterator

from xxhash import xxh64_intdigest

from quorate.errors import BadRequest
from quorate.primitives.hashing.nodes import no_nodes, weights_of

SIZE = 65_537
"""Enough for 100 nodes; with 1,000 a change moves seven times as many keys as it must: take a Ring there."""
SIZE_MAX = 2**24
"""A table of 128 MB."""


class Maglev:
    """`size`: entries of the table, a prime number. All nodes have the same weight. A change fills the table anew, in tens of ms."""

    def __init__(self, nodes: Iterable[str] = (), *, size: int = SIZE) -> None:
        if not 2 < size <= SIZE_MAX or any(size % factor == 0 for factor in range(2, int(size**0.5) + 1)):
            raise BadRequest(f"the size of the table is a prime number from 3 to {SIZE_MAX:,}, not {size!r}")
        weights = weights_of(nodes)
        if len(set(weights.values())) > 1:
            raise BadRequest("all nodes of a Maglev table have the same weight: take a Ring for different ones")
        self._size = size
        self._build(list(weights))

    def __repr__(self) -> str:
        return f"<Maglev {len(self._nodes)} nodes, {self._size:,} entries>"

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def __contains__(self, node: object) -> bool:
        return node in self._nodes

    def add(self, node: str) -> None:
        if node not in self._nodes:
            self._build([*self._nodes, node])

    def remove(self, node: str) -> None:
        """Nothing happens if it is not there."""
        if node in self._nodes:
            self._build([name for name in self._nodes if name != node])

    def node(self, key: str) -> str:
        """The node that the key belongs to. Unavailable if there is none."""
        try:
            return self.table[xxh64_intdigest(key.encode()) % self._size]
        except IndexError:
            raise no_nodes() from None

    def _build(self, nodes: list[str]) -> None:
        if len(nodes) > self._size:
            raise BadRequest(f"{len(nodes):,} nodes do not fit into {self._size:,} entries")
        self._nodes = sorted(nodes)  # so that the order in which they were given does not matter
        self.table = self._fill() if nodes else []

    def _fill(self) -> list[str]:
        size = self._size
        table: list[str | None] = [None] * size
        names = [name.encode() for name in self._nodes]
        next_entries = [xxh64_intdigest(name, 0) % size for name in names]
        steps = [xxh64_intdigest(name, 1) % (size - 1) + 1 for name in names]
        for turn in range(size):
            number = turn % len(names)
            entry, step = next_entries[number], steps[number]
            while table[entry] is not None:
                entry = (entry + step) % size
            table[entry] = self._nodes[number]
            next_entries[number] = entry
        return [node for node in table if node is not None]
