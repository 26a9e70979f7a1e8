"""Selectors for nodes (by name, role or set) and for the links between them.

A node selector is either a node name such as `n1`, or one of `leader`, `follower` (all nodes except the leader), `one-follower`, `random`,
`minority`, `majority` and `*`. The seed determines all random choices. Examples of link selectors are `n1>n2`, `leader>*`, `n1,n2>n3`, `*`
(all links between nodes), `client>n1` and `n1>client`.

Roles such as `leader` are resolved once, when a set of faults is applied. The faults stay on the same links even after a later election.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from random import Random

from quorate.clock import NS_PER_MS
from quorate.cluster.client.probe import status
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.shapes import LinkChange, Pair
from quorate.testkit.proxy.api.payloads import Bridge, FaultPayload, Flapping, Isolate, Minority, OneWay, Partition, Ring, Shape, Swizzle
from quorate.testkit.proxy.network import CLIENT

ROLES = ("leader", "follower")
SELECTORS = (*ROLES, "one-follower", "random", "minority", "majority", "*", CLIENT)

FindLeader = Callable[[], Awaitable[str | None]]


async def find_leader(clients: Mapping[str, str]) -> str | None:
    """Queries the nodes at the given client addresses and returns the leader with the highest term, or None."""

    async def ask(name: str, address: str) -> tuple[int, str] | None:
        try:
            reply = await asyncio.to_thread(status, address)
        except QuorateError:
            return None
        group = reply.groups.get(DEFAULT_GROUP)
        return (group.term, name) if group is not None and group.role == "leader" else None

    answers = await asyncio.gather(*(ask(name, address) for name, address in clients.items() if address))
    return max((answer for answer in answers if answer is not None), default=(0, None))[1]


@dataclass(frozen=True, slots=True)
class ShapeSchedule:
    """The times at which the links of a time-varying partition are cut and healed. The first step is at time 0."""

    steps: Sequence[LinkChange]
    again_ns: int = 0
    """The period with which the steps repeat, or 0 if they do not repeat."""

    def __iter__(self) -> Iterator[LinkChange]:
        for turn in count():
            for step in self.steps:
                yield replace(step, after_ns=turn * self.again_ns + step.after_ns)
            if not self.again_ns:
                return


class Selection:
    """Resolves the node and link selectors in one set of faults (the body of one PUT /faults request)."""

    def __init__(self, names: Sequence[str], links: Sequence[Pair], seed: int, leader: str | None) -> None:
        self._names, self._links = tuple(names), tuple(links)
        self._leader = leader
        self._shuffled = list(names)
        Random(seed).shuffle(self._shuffled)
        self._seed = seed

    @classmethod
    async def of(
        cls, faults: Sequence[FaultPayload], names: Sequence[str], links: Sequence[Pair], seed: int, find: FindLeader
    ) -> Selection:
        """Creates a selection. The leader is looked up only if a selector needs it."""
        needed = any(role in fault.model_dump_json(include={"links", "shape"}) for fault in faults for role in ROLES)
        return cls(names, links, seed, await find() if needed else None)

    def nodes(self, word: str) -> list[str]:
        """Returns the nodes that a selector matches, in cluster order."""
        if word in self._names:
            return [word]
        match word:
            case "*":
                return list(self._names)
            case "leader":
                return [self._known_leader()]
            case "follower":
                return [name for name in self._names if name != self._known_leader()]
            case "one-follower":
                return [name for name in self._shuffled if name != self._known_leader()][:1]
            case "random":
                return self._shuffled[:1]
            case "minority" | "majority":
                few = self._minority(self._shuffled)
                return [name for name in self._names if (name in few) == (word == "minority")]
        raise BadRequest(f"unknown node {word!r}; the nodes are {', '.join(self._names)}, and the selectors are {', '.join(SELECTORS)}")

    def _minority(self, order: Sequence[str]) -> Sequence[str]:
        return order[: (len(order) - 1) // 2]

    def _known_leader(self) -> str:
        if self._leader is None:
            raise Unavailable("no node reports being the leader; select nodes by name, or wait for an election")
        return self._leader

    def _one(self, word: str) -> str:
        found = self.nodes(word)
        if len(found) != 1:
            raise BadRequest(f"{word!r} must select exactly one node, but it selects {', '.join(found) or 'none'}")
        return found[0]

    def _all(self, words: Sequence[str]) -> list[str]:
        return list(dict.fromkeys(name for word in words for name in self.nodes(word)))

    def links(self, text: str) -> list[Pair]:
        """Returns the links that a selector such as `n1,n2>leader` matches."""
        if text == "*":
            text = "*>*"
        left, arrow, right = (part.strip() for part in text.partition(">"))
        if not arrow or not left or not right:
            raise BadRequest(f"a link must have the form source>destination, such as n1>n2 or leader>*, got {text!r}")
        if CLIENT in (left, right):
            pairs = [(CLIENT, name) for name in self._all(right.split(","))] if left == CLIENT else []
            pairs += [(name, CLIENT) for name in self._all(left.split(","))] if right == CLIENT and left != CLIENT else []
        else:
            pairs = shapes.one_way(self._all(left.split(",")), self._all(right.split(",")))
        if missing := [pair for pair in pairs if pair not in self._links] or ([(left, right)] if not pairs else []):
            there = ", ".join(f"{source}>{destination}" for source, destination in self._links)
            raise BadRequest(f"unknown link {missing[0][0]}>{missing[0][1]}; the links are {there}")
        return pairs

    def all_links(self, texts: Sequence[str]) -> list[Pair]:
        return list(dict.fromkeys(pair for text in texts for pair in self.links(text)))

    def shape(self, shape: Shape) -> tuple[list[Pair], ShapeSchedule | None]:
        """Returns a pair: the links that a partition shape cuts, and the shape's schedule, or None if it does not change over time."""
        match shape:
            case Isolate(node=node):
                return shapes.isolate(self._names, self._one(node)), None
            case Partition(left=left, right=right):
                one, other = self._all(left), self._all(right)
                if both := [name for name in one if name in other]:
                    raise BadRequest(f"{both[0]} must not be on both sides of a partition")
                return shapes.halves(one, other), None
            case Minority(node=node):
                first = [self._one(node)] if node else []
                return shapes.minority(first + [name for name in self._shuffled if name not in first]), None
            case OneWay(sources=sources, destinations=destinations):
                return shapes.one_way(self._all(sources), self._all(destinations)), None
            case Bridge(nodes=nodes):
                return shapes.bridge(self._all(nodes) or self._names), None
            case Ring(nodes=nodes):
                return shapes.ring(self._all(nodes) or self._names), None
            case Flapping(links=links, half_period_ms=half_period_ms, count=times):
                pairs, half_ns = self.all_links(links), round(half_period_ms * NS_PER_MS)
                return pairs, ShapeSchedule(shapes.flapping(pairs, half_ns, times or 1), 0 if times else 2 * half_ns)
            case Swizzle(links=links, step_ms=step_ms):
                pairs, step_ns = self.all_links(links), round(step_ms * NS_PER_MS)
                return pairs, ShapeSchedule(shapes.swizzle(pairs, step_ns, Random(self._seed)), 2 * len(pairs) * step_ns)
