"""Finds cycles in a dependency graph. One short cycle is reported per strongly connected component and anomaly class, most severe class
first.

The components alone determine whether an anomaly class is present. Only the length of the reported cycle depends on the budget. A component
is not reported again if it already has a cycle of a more severe class. It is also skipped if it has a cycle of the same class that needs
fewer assumptions about process or real-time order, because that cycle proves more.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from quorate.testkit.checkers.list_append.graph import (
    KIND_BITS,
    KIND_MASK,
    PROCESS,
    REALTIME,
    RW,
    WR,
    WW,
    BudgetCheck,
    Graph,
    Kinds,
    components,
    kinds,
    shortest_path,
)
from quorate.testkit.checkers.list_append.isolation import CLASSES, ORDERS

CYCLES_MAX = 8
"""The maximum number of cycles reported for each anomaly. Any further cycles are only counted."""
SEARCH_NODES_MAX = 400_000
"""The maximum number of graph nodes visited per component while searching for a shorter cycle. Reaching this limit takes well under a
second.
"""

G0, G1C, G_SINGLE, G_NONADJACENT, G2 = range(len(CLASSES))
_ORDER_KINDS = (0, kinds(PROCESS), kinds(REALTIME))
"""The additional edge kinds for each of the three ordering assumptions: no order, process order and real-time order. Process order is a
subset of real-time order.
"""
Successors = Callable[[int], list[int]]


@dataclass(frozen=True, slots=True)
class Cycle:
    """A dependency cycle. Node i precedes node i + 1 by an edge of kind `kinds[i]`, and the last node precedes the first."""

    nodes: tuple[int, ...]
    kinds: tuple[int, ...]

    @property
    def rank(self) -> int:
        """The index in `CLASSES` of the cycle's anomaly class."""
        count = self.kinds.count(RW)
        if count == 0:
            return G1C if WR in self.kinds else G0
        if count == 1:
            return G_SINGLE
        adjacent = any(kind == RW and self.kinds[index - 1] == RW for index, kind in enumerate(self.kinds))
        return G2 if adjacent else G_NONADJACENT

    @property
    def order(self) -> int:
        """The index in `ORDERS` of the ordering assumption that the cycle relies on (none, process order or real-time order)."""
        return 2 if REALTIME in self.kinds else 1 if PROCESS in self.kinds else 0

    @property
    def name(self) -> str:
        return CLASSES[self.rank] + ORDERS[self.order]


class CycleSearch:
    """A search for dependency cycles. When the search has finished, the `cycles` attribute holds the results. The `omitted` attribute holds
    the number of unreported components for each anomaly.
    """

    def __init__(self, graph: Graph, check: BudgetCheck) -> None:
        self.cycles: list[Cycle] = []
        self.omitted: dict[str, int] = {}
        self._graph = graph
        self._check = check
        self._alive = bytearray(b"\1") * len(graph.out)
        self._found: list[tuple[int, int, int]] = []
        """A tuple for each cycle found so far. The tuple holds the cycle's anomaly class, its ordering assumption, and a graph position
        that identifies its strongly connected component.
        """
        self._shown: dict[str, int] = {}

    def run(self) -> None:
        everything = kinds(WW, WR, RW, REALTIME)
        suspects = [node for component in self._components(range(len(self._graph.out)), everything) for node in component]
        self._alive = bytearray(len(self._graph.out))
        for node in suspects:
            self._alive[node] = 1
        for order, order_kinds in enumerate(_ORDER_KINDS):
            if not suspects:
                return
            depends = kinds(WW, WR) | order_kinds
            self._plain(suspects, kinds(WW) | order_kinds, G0, order)
            self._plain(suspects, depends, G1C, order)
            self._nonadjacent(suspects, depends | kinds(RW), order)
            self._plain(suspects, depends | kinds(RW), G2, order)

    # Searches by class

    def _plain(self, suspects: list[int], allowed: Kinds, rank: int, order: int) -> None:
        for component in self._components(suspects, allowed):
            inside = self._successors_within(set(component), allowed)
            if not self._covered(rank, order, {node << 1 for node in component}):
                searches = ((inside(node), node) for node in component if node < self._graph.size)
                self._show(rank, order, component[0] << 1, self._shortest(searches, inside, self._graph.size), allowed)

    def _nonadjacent(self, suspects: list[int], allowed: Kinds, order: int) -> None:
        """Searches for G-nonadjacent and G-single cycles. Each cycle that is found is classified by its edges."""
        graph, alive = self._graph, self._alive

        def successors(position: int) -> list[int]:
            return [target for target in graph.position_successors(position, allowed) if alive[target >> 1]]

        positions = [position for node in suspects for position in (node << 1, node << 1 | 1)]
        for component in components(positions, len(alive) * 2, successors, self._check):
            members = set(component)
            if len(component) == 1 or self._covered(G_NONADJACENT, order, members):
                continue

            def inside(position: int, members: set[int] = members) -> list[int]:
                return [target for target in successors(position) if target in members]

            begin = [position for position in component if position >> 1 < graph.size and not position & 1]
            searches = (([target for target in inside(position) if target & 1], position) for position in begin)
            self._show(G_NONADJACENT, order, component[0], self._shortest(searches, inside, graph.size * 2), allowed)

    # Shared helpers

    def _components(self, nodes: Iterable[int], allowed: Kinds) -> Iterator[list[int]]:
        inside = self._successors_within(None, allowed)
        return (component for component in components(nodes, len(self._graph.out), inside, self._check) if len(component) > 1)

    def _successors_within(self, members: set[int] | None, allowed: Kinds) -> Successors:
        """Returns a function that lists a node's successors. It lists only the given nodes (`members`) or, if none are given, only nodes
        that might be on a cycle.
        """
        successors, alive = self._graph.successors, self._alive
        if members is None:
            return lambda node: [target for target in successors(node, allowed) if alive[target]]
        return lambda node: [target for target in successors(node, allowed) if target in members]

    def _covered(self, rank: int, order: int, positions: set[int]) -> bool:
        return any(other <= rank and kept <= order and position in positions for other, kept, position in self._found)

    def _shortest(self, searches: Iterable[tuple[list[int], int]], inside: Successors, free_from: int) -> list[int]:
        """Runs a shortest-path search for each (start nodes, goal node) pair, and returns the shortest closed walk. The walk begins with
        its goal node.
        """
        best: list[int] = []
        length, visited = len(self._graph.out) * 2, 0
        for starts, goal in searches:
            path, nodes = shortest_path(starts, goal, free_from, inside, length - 1)
            visited += nodes
            if path:
                best, length = [goal, *path[:-1]], sum(node < free_from for node in path)
            if length == 2 or (best and visited > SEARCH_NODES_MAX):
                break
            self._check("searching for a shorter cycle")
        return best

    def _show(self, rank: int, order: int, position: int, walk: list[int], allowed: Kinds) -> None:
        name = CLASSES[rank] + ORDERS[order]
        self._found.append((rank, order, position))
        assert walk, f"{name} without a cycle"
        if rank == G_NONADJACENT:
            steps = _without_repeated_nodes([(position >> 1, bool(position & 1)) for position in walk])
        else:
            steps = [(node, False) for node in walk]
        cycle = self._cycle(steps, allowed)
        if self._shown.get(cycle.name, 0) >= CYCLES_MAX:
            self.omitted[cycle.name] = self.omitted.get(cycle.name, 0) + 1
            return
        self._shown[cycle.name] = self._shown.get(cycle.name, 0) + 1
        self.cycles.append(cycle)

    def _cycle(self, steps: list[tuple[int, bool]], allowed: Kinds) -> Cycle:
        """Builds a cycle of transactions from steps of the form (node, whether the incoming edge is RW)."""
        nodes, chosen = [], []
        for (node, _), (after, by_rw) in zip(steps, steps[1:] + steps[:1]):
            if node < self._graph.size:
                between = {code & KIND_MASK for code in self._graph.out[node] if code >> KIND_BITS == after}
                between = {RW} if by_rw else {kind for kind in between if allowed >> kind & 1}
                nodes.append(node)
                chosen.append(min(between, key=lambda kind: (kind == RW, kind)))
        return Cycle(tuple(nodes), tuple(chosen))


def _without_repeated_nodes(walk: list[tuple[int, bool]]) -> list[tuple[int, bool]]:
    """Shortens a closed walk so that it visits no node twice.

    Each step is a pair of a node and a flag that is True if the node was reached by an RW edge. The walk must not have two consecutive RW
    edges. It reaches a node at most twice, once by an RW edge and once by another kind of edge. The section of the walk from the RW arrival
    to the other arrival is itself a closed walk, and its last edge is not RW.
    """
    index = 0
    place: dict[int, int] = {}
    while index < len(walk):
        node, by_rw = walk[index]
        if node in place:
            first = place[node]
            walk = walk[index + 1 :] + walk[: first + 1] if by_rw else walk[first + 1 : index + 1]
            index, place = 0, {}
        else:
            place[node] = index
            index += 1
    return walk
