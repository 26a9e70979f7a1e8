"""Directed graphs with labelled edges, and iterative algorithms for strongly connected components and shortest cycles.

Time and memory are linear in the size of the graph. A relation that would need many edges, such as real-time order, is routed through
auxiliary nodes. Auxiliary nodes are numbered from `size` upward and do not represent transactions. An edge into an auxiliary node has the
kind of the relation. An edge out of an auxiliary node has the kind `AUXILIARY` and does not count toward a path's length.

Some searches must not follow two consecutive RW edges. They operate on positions instead of nodes. A position is `node * 2 + 1` if the node
was reached by an RW edge, and `node * 2` otherwise.

Components are found with Tarjan's algorithm (1972), and cycles with 0-1 breadth-first search.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

WW, WR, RW, PROCESS, REALTIME, AUXILIARY = range(6)
"""The edge kinds. A search can always follow an `AUXILIARY` edge, because all edges into an auxiliary node belong to the same relation."""
KIND_BITS = 3
KIND_MASK = (1 << KIND_BITS) - 1
CHECK_EVERY = 4_096
"""The number of nodes visited between two budget checks."""

Kinds = int
"""A bit set of edge kinds."""
BudgetCheck = Callable[[str], None]


def kinds(*members: int) -> Kinds:
    return sum(1 << kind for kind in members) | 1 << AUXILIARY


class Graph:
    """A graph whose first nodes are transactions and whose remaining nodes are auxiliary. `size` is the number of transactions. Each
    adjacency list stores an edge as the integer `target << KIND_BITS | kind`.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.out: list[list[int]] = [[] for _ in range(size)]
        self.edge_count = 0

    def __repr__(self) -> str:
        return f"<Graph {self.size} nodes, {len(self.out) - self.size} auxiliary, {self.edge_count} edges>"

    def add_auxiliary(self) -> int:
        self.out.append([])
        return len(self.out) - 1

    def add(self, source: int, kind: int, target: int) -> None:
        assert source != target, source
        self.out[source].append(target << KIND_BITS | kind)
        self.edge_count += 1

    def successors(self, node: int, allowed: Kinds) -> list[int]:
        return [code >> KIND_BITS for code in self.out[node] if allowed >> (code & KIND_MASK) & 1]

    def position_successors(self, position: int, allowed: Kinds) -> list[int]:
        """Returns the positions that can follow `position` in a walk that has no two consecutive RW edges.

        An auxiliary node passes the RW flag on unchanged. A transaction that was reached by an RW edge cannot be left by another RW edge.
        """
        node, after_rw = position >> 1, position & 1
        if node >= self.size:
            return [code >> KIND_BITS << 1 | after_rw for code in self.out[node]]
        if after_rw:
            allowed &= ~(1 << RW)
        return [code >> KIND_BITS << 1 | (code & KIND_MASK == RW) for code in self.out[node] if allowed >> (code & KIND_MASK) & 1]


def components(nodes: Iterable[int], limit: int, successors: Callable[[int], Sequence[int]], check: BudgetCheck) -> Iterator[list[int]]:
    """Yields the strongly connected components reachable from `nodes`, in reverse topological order. All node numbers must be less than
    `limit`.
    """
    number = [0] * limit
    """The search state of each node. The value is 0 for an unvisited node, and the sentinel `done` for a node whose component is complete.
    For any other node, it is the low-link value, counted from 1.
    """
    done = limit + 1
    visited = 0
    stack: list[int] = []
    for root in nodes:
        if number[root]:
            continue
        visited += 1
        number[root] = visited
        stack.append(root)
        path = [(root, visited, iter(successors(root)))]
        while path:
            node, first, todo = path[-1]
            low = number[node]
            for target in todo:
                seen = number[target]
                if not seen:
                    visited += 1
                    if visited % CHECK_EVERY == 0:
                        check("searching for cycles")
                    number[node] = low
                    number[target] = visited
                    stack.append(target)
                    path.append((target, visited, iter(successors(target))))
                    break
                if seen < low:
                    low = seen
            else:
                path.pop()
                if low < first:
                    number[node] = low
                    parent = path[-1][0]
                    if low < number[parent]:
                        number[parent] = low
                    continue
                position = len(stack) - 1
                while stack[position] != node:
                    position -= 1
                component = stack[position:]
                del stack[position:]
                for member in component:
                    number[member] = done
                yield component


def shortest_path(
    starts: Iterable[int], goal: int, free_from: int, successors: Callable[[int], Sequence[int]], longest: int
) -> tuple[list[int], int]:
    """Returns a pair: the shortest path from any start node to the goal, including both ends, and the number of nodes visited.

    The path is empty if it would exceed the maximum length (`longest`). The length of a path is its number of nodes, including the start
    node. Nodes numbered `free_from` or higher are auxiliary and are not counted.
    """
    came: dict[int, int] = {}
    queue: deque[tuple[int, int, int]] = deque()
    for start in starts:
        cost = 0 if start >= free_from else 1
        (queue.append if cost else queue.appendleft)((cost, start, -1))
    while queue:
        length, node, before = queue.popleft()
        if node in came:
            continue
        came[node] = before
        if node == goal:
            path = [node]
            while (node := came[node]) >= 0:
                path.append(node)
            return path[::-1], len(came)
        for target in successors(node):
            if target in came:
                continue
            if target >= free_from:
                queue.appendleft((length, target, node))
            elif length < longest:
                queue.append((length + 1, target, node))
    return [], len(came)
