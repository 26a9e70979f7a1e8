"""Partitions a key-value history with union-find. Keys that a range or transaction connects must be checked together.

An operation on several keys sees them all at one instant, so those keys share one order. Keys that are not connected, even indirectly, can
be checked separately because linearizability is a local property (Herlihy and Wing, theorem 1).
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence

from quorate.testkit.checkers.histories.history import Operation
from quorate.testkit.checkers.models.keyvalue.operations import all_comparisons, all_steps, bounds, readable, swap_argument
from quorate.testkit.checkers.models.keyvalue.state import encoded
from quorate.testkit.checkers.models.model import Key

KEYS_NAMED_MAX = 3
"""The maximum number of keys that are listed in the display name of a partition."""

Range = tuple[bytes, bytes]
Node = bytes | Range
"""A key or a range. A range need not contain any key that occurs in the history."""


def named_keys(operation: Operation) -> tuple[list[bytes], list[Range]]:
    """Returns the keys and ranges that an operation refers to."""
    match operation.function:
        case "range" | "prefix" | "delete_range":
            return [], [bounds(operation.function, operation.argument)[:2]]
        case "txn":
            keys, ranges = [], []
            for _, key, *end, _, _ in all_comparisons(operation.argument):
                if end:
                    ranges.append((encoded(key), encoded(*end)))
                else:
                    keys.append(encoded(key))
            for kind, *arguments in all_steps(operation.argument):
                if kind in ("range", "prefix", "delete_range"):
                    ranges.append(bounds(str(kind), tuple(arguments))[:2])
                else:
                    keys.append(encoded(arguments[0]))
            return keys, ranges
    return [encoded(operation.key)], []


def values(operation: Operation) -> tuple[object, ...]:
    """Returns the values that an operation could write."""
    match operation.function:
        case "put":
            return (operation.argument,)
        case "cas" | "cas_revision":
            return swap_argument(operation)[1:]
        case "txn":
            return tuple(one[2] for one in all_steps(operation.argument) if one[0] == "put")
    return ()


def partition(operations: Sequence[Operation]) -> Iterator[tuple[Key, Sequence[Operation]]]:
    """Yields a (name, operations) pair for each partition. The operations keep their original order."""
    named = [named_keys(operation) for operation in operations]
    every_key = sorted({key for keys, _ in named for key in keys})
    sets = _DisjointSets()
    widest: Range | None = None
    for range in sorted({range for _, ranges in named for range in ranges}):
        for key in every_key[slice(*_positions(every_key, range))]:
            sets.join(range, key)
        start, end = range
        if end and end <= start:
            continue
        # Two overlapping ranges may share a pre-existing key that no operation refers to.
        if widest is not None and (not widest[1] or start < widest[1]):
            sets.join(range, widest)
        if widest is None or (widest[1] and (not end or end > widest[1])):
            widest = range
    for keys, ranges in named:
        nodes: list[Node] = [*keys, *ranges]
        for node in nodes[1:]:
            sets.join(nodes[0], node)
    parts: dict[Node | None, list[Operation]] = {}
    for operation, (keys, ranges) in zip(operations, named):
        first: Node | None = keys[0] if keys else ranges[0] if ranges else None
        parts.setdefault(None if first is None else sets.root(first), []).append(operation)
    members: dict[Node, list[bytes]] = {}
    for key in every_key:
        members.setdefault(sets.root(key), []).append(key)
    for root, part in parts.items():
        yield _name(members.get(root, []) if root is not None else []), part


def membership(operations: Sequence[Operation]) -> Callable[[bytes], bool]:
    """Returns a predicate that tests whether a key belongs to the partition with these operations."""
    keys: set[bytes] = set()
    ranges: set[Range] = set()
    for operation in operations:
        named, spans = named_keys(operation)
        keys.update(named)
        ranges.update(spans)
    return lambda key: key in keys or any(start <= key and (not end or key < end) for start, end in ranges)


def _positions(keys: list[bytes], range: Range) -> tuple[int, int]:
    start, end = range
    return bisect_left(keys, start), bisect_left(keys, end) if end else len(keys)


def _name(keys: list[bytes]) -> Key:
    if len(keys) < 2:
        return readable(keys[0]) if keys else None
    more = len(keys) - KEYS_NAMED_MAX
    return ", ".join(str(readable(key)) for key in keys[:KEYS_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


class _DisjointSets:
    """Union-find over keys and ranges, with path halving."""

    def __init__(self) -> None:
        self._parents: dict[Node, Node] = {}

    def root(self, node: Node) -> Node:
        parents = self._parents
        while (parent := parents.get(node, node)) != node:
            parents[node] = node = parents.get(parent, parent)
        return node

    def join(self, one: Node, other: Node) -> None:
        self._parents[self.root(one)] = self.root(other)
