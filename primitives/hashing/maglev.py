"""Maglev hashing, which uses a lookup table of nodes indexed by the hash of a key.

Of the algorithms in this package, Maglev has the fastest lookups and the most even distribution. Each node has a preference order over all
table entries, and the nodes take turns claiming entries. The drawback is that adding or removing a node also moves some keys between the
other nodes.

Source: Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer", 2016, section 3.4.
"""

from collections.abc import Iterable, Iterator

from xxhash import xxh64_intdigest

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_integer
from quorate.primitives.hashing.nodes import check_node, no_nodes, weights_of

SIZE = 65_537
"""The default table size, which is enough for 100 nodes.

With 1,000 nodes, adding or removing a node moves seven times as many keys as necessary, and a `HashRing` is the better choice.
"""
SIZE_MAX = 2**24
"""The maximum table size. A table of this size takes 128 MB."""


class Maglev:
    """Maglev consistent hashing, which maps keys to nodes of equal weight through a lookup table.

    Lookups take constant time. Adding or removing a node rebuilds the table, which takes tens of milliseconds and also moves some keys
    between the other nodes. The object supports `len`, `in` and iteration over its nodes.

    Args:
        nodes: The names of the nodes.
        size: The number of entries in the table, which must be a prime number. The default is enough for about 100 nodes.

    Raises:
        BadRequest: `size` is invalid or smaller than the number of nodes, or the nodes have different weights.
    """

    def __init__(self, nodes: Iterable[str] = (), *, size: int = SIZE) -> None:
        check_integer(size, "size")
        if not 2 < size <= SIZE_MAX or any(size % factor == 0 for factor in range(2, int(size**0.5) + 1)):
            raise BadRequest(f"size must be a prime number from 3 to {SIZE_MAX:,}, got {size!r}")
        weights = weights_of(nodes)
        if len(set(weights.values())) > 1:
            raise BadRequest("all nodes of a Maglev table must have the same weight; use HashRing for weighted nodes")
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
        """Adds a node, unless it is already present.

        Args:
            node: The name of the node.

        Raises:
            BadRequest: There would be more nodes than table entries.
        """
        check_node(node)
        if node not in self._nodes:
            self._build([*self._nodes, node])

    def remove(self, node: str) -> None:
        """Removes a node, if it is present.

        Args:
            node: The name of the node.
        """
        check_node(node)
        if node in self._nodes:
            self._build([name for name in self._nodes if name != node])

    def node(self, key: str) -> str:
        """Returns the node that owns a key.

        Args:
            key: The key to look up.

        Raises:
            Unavailable: There are no nodes.
        """
        try:
            return self.table[xxh64_intdigest(key.encode()) % self._size]
        except IndexError:
            raise no_nodes() from None

    def _build(self, nodes: list[str]) -> None:
        if len(nodes) > self._size:
            raise BadRequest(f"size must be at least the number of nodes ({len(nodes):,}), got {self._size:,}")
        self._nodes = sorted(nodes)  # Sorting makes the table independent of the order in which nodes were given.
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
