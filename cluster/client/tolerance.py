"""Computes from the statuses of the nodes how many further voters a group can lose.

Invariant: writes continue whichever voters fail, up to that number. Either the leader survives and reaches a majority, or a majority that
is fully connected can elect another. Fewer links do not guarantee an election, because the best connected voter may have the shortest log.
"""

from collections.abc import Iterable
from functools import lru_cache
from itertools import combinations
from typing import NamedTuple

lazy from quorate.cluster.client.status import NodeStatus

Link = tuple[str, str]
"""The names of two nodes, in alphabetical order."""

LOG_SHIPPING = "logship"
"""The engine that commits without a quorum."""


class Voters(NamedTuple):
    """The voters of a group."""

    total_count: int
    working: frozenset[str]
    """The voters that could acknowledge a write now."""
    leader: str
    broken_links: frozenset[Link]
    unelectable: frozenset[str] = frozenset()

    def can_commit(self, survivors: frozenset[str]) -> bool:
        quorum = self.total_count // 2 + 1
        cut_off = {name for link in self.broken_links if self.leader in link for name in link} - {self.leader}
        if self.leader in survivors and len(survivors - cut_off) >= quorum:
            return True
        majorities = combinations(sorted(survivors), quorum)
        return any(self.broken_links.isdisjoint(combinations(each, 2)) and not self.unelectable.issuperset(each) for each in majorities)


@lru_cache(maxsize=64)  # A thousand groups have only a few different leaders.
def tolerance(voters: Voters) -> int:
    """Returns the number of further voters that can fail, or a negative number if the group cannot commit."""
    most = len(voters.working) - (voters.total_count // 2 + 1)
    for count in range(most + 1 if voters.broken_links or voters.unelectable else 0):
        if not all(voters.can_commit(voters.working.difference(failed)) for failed in combinations(voters.working, count)):
            return count - 1
    return most


def broken_links(statuses: Iterable[NodeStatus]) -> dict[Link, list[str]]:
    """Returns the broken links between these nodes, with what each end reports. One end suffices."""
    nodes = {status.node: status for status in statuses}
    found: dict[Link, list[str]] = {}
    for name, status in sorted(nodes.items()):
        for peer in status.peers:
            if peer.problem and peer.name in nodes:
                found.setdefault((min(name, peer.name), max(name, peer.name)), []).append(peer.problem)
    return found


def is_stalled(status: NodeStatus) -> bool:
    return any(alarm.kind == "disk_stalled" for alarm in status.alarms)
