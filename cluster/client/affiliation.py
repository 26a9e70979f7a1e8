"""Decides which cluster a client belongs to. Invariant: a request is sent only to a node that has shown that cluster's ID.

An address proves nothing. Every cluster from one Compose file has the same name and advertises the same loopback addresses, and a tunnel or
a load balancer can lead elsewhere tomorrow. Only an address that the caller gave can therefore introduce a cluster, and once the client has
found a leader, only a cluster that was restored from a backup of its own can succeed it. That takes a while, because a load balancer may
offer the restore of a drill beside the original.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from quorate.cluster.client.status import NodeStatus
from quorate.cluster.founding import origin_of

if TYPE_CHECKING:
    from quorate.cluster.client.network import Endpoint, Network

COMPARE_MS = 250
"""How long a new client waits for a majority of its endpoints to name the same cluster. One that is down must not delay it further."""
OTHER_CLUSTER = "belongs to another cluster with the same name: its ID is {}, expected {}"
REPLACED = "check where the address leads, and restart this program only if the cluster was replaced on purpose"
RESTORED = "it is a restore, which the client will use once its own cluster has been silent for {} s"
SUCCESSION_MS, SUCCESSION_COUNT = 10_000, 20
"""For how long, and on how many connections in a row, the given addresses must lead only to a restore before the client moves to it. A
load balancer would have offered a node of the original cluster by then, even after an election.
"""


@dataclass(slots=True)
class Affiliation:
    """The cluster that a client uses. It outlasts the client's connections."""

    name: str = ""
    """The name of the cluster, as reported by the first node that responded."""
    id: str = ""
    """The ID of the cluster, or an empty string until a node has reported one."""
    is_settled: bool = False
    """True once a node has reported a leader. Until then, the first node may have been left over from an abandoned cluster."""
    compare_until_ms: int = 0
    """The time until which a new client waits for the answers of its other endpoints, or 0 before the first answer."""
    _former_ids: set[str] = field(default_factory=set)
    _successor_count: int = 0
    """The number of answers from a restore since the last one from this cluster."""
    _succession_ms: int = 0
    """The time from which those answers have lasted long enough."""

    def objection_to(self, name: str, id: str, *, is_given: bool, knows_leader: bool, has_alternative: bool, now_ms: int) -> str:
        """Returns the reason why the client must not use a node of this cluster, or an empty string if it may.

        Args:
            name: The name of the node's cluster.
            id: The ID of the node's cluster, or an empty string if the node has none yet.
            is_given: Whether the caller gave the node's address.
            knows_leader: Whether the node reports a leader.
            has_alternative: Whether another node of the client's cluster is responding.
            now_ms: The current time.
        """
        if self.name not in ("", name):
            return f"belongs to cluster {name}, not {self.name}"
        if id in ("", self.id) or (is_given and not self.id):
            return ""
        if not self.id:
            return "has a cluster ID that no given endpoint has confirmed"
        other = OTHER_CLUSTER.format(id, self.id)
        if is_given and not self.is_settled and (knows_leader or not has_alternative):
            return ""
        if has_alternative or not is_given:
            return other
        if not self._is_successor(id):
            return f"{other}; {REPLACED}"
        if not self._successor_count:
            self._succession_ms = now_ms + SUCCESSION_MS
        self._successor_count += 1
        is_due = self._successor_count >= SUCCESSION_COUNT and now_ms >= self._succession_ms
        return "" if is_due else f"{other}; {RESTORED.format(SUCCESSION_MS // 1000)}"

    def _is_successor(self, id: str) -> bool:
        """Returns True if the cluster was restored from a backup of this one, or of one that this one was restored from."""
        return id != origin_of(id) == origin_of(self.id) and id not in self._former_ids

    def record(self, name: str, id: str, *, knows_leader: bool) -> None:
        """Notes the cluster of a node to which there is no objection."""
        self.name = name
        if id:
            self._successor_count = 0
        if id not in ("", self.id):
            if self.is_settled:
                self._former_ids.add(self.id)
            self.id = id
        self.is_settled |= knows_leader and bool(id)


def admits(network: "Network", endpoint: "Endpoint", status: NodeStatus, *, knows_leader: bool) -> bool:
    """Returns True if requests may be sent to the node that has reported this status. Disconnects from a node of another cluster."""
    affiliation, id = network.affiliation, status.cluster_id
    if not affiliation.is_settled and knows_leader and id and (doubt := _doubt_about(network, endpoint, id)):
        endpoint.is_responsive, endpoint.problem = False, doubt
        return False
    if (status.cluster, id) != (affiliation.name, affiliation.id):
        others = [each for each in network.endpoints if each.is_responsive and each is not endpoint]
        is_given = any(each.given and (each.host, each.port) == (endpoint.host, endpoint.port) for each in network.endpoints)
        objection = affiliation.objection_to(
            status.cluster, id, is_given=is_given, knows_leader=knows_leader, has_alternative=bool(others), now_ms=network.timing.now_ms()
        )
        if objection:
            network.reject(endpoint, objection)
            return False
        if affiliation.id and not id:
            # The connection stays open for `quorate member add`. The node might still create a cluster of its own.
            endpoint.name, endpoint.is_responsive = status.node, False
            endpoint.problem = f"is not a member yet: {status.ready_detail}"
            return False
        for other in others if id else ():
            if affiliation.id:
                network.reject(other, OTHER_CLUSTER.format(affiliation.id, id))
            else:
                other.is_responsive, other.problem = False, "is not a member yet"
    affiliation.record(status.cluster, id, knows_leader=knows_leader)
    return True


def _doubt_about(network: "Network", endpoint: "Endpoint", id: str) -> str:
    """Returns why a new client cannot choose this working cluster, unless more given addresses lead to it than to any other."""
    endpoint.offered_id = id
    affiliation = network.affiliation
    now_ms, given = network.timing.now_ms(), [each for each in network.endpoints if each.given]
    affiliation.compare_until_ms = affiliation.compare_until_ms or now_ms + COMPARE_MS
    counts = Counter(each.offered_id for each in given if each.offered_id)
    lead = counts.pop(id, 0) - max(counts.values(), default=0)
    unknown_count = sum(not (each.has_answered or each.failures) for each in given) if now_ms < affiliation.compare_until_ms else 0
    if counts and lead <= unknown_count:
        return f"belongs to the cluster {id}, but another endpoint belongs to {', '.join(counts)}; specify the nodes of one cluster"
    return "the other endpoints have not responded yet" if 0 < unknown_count >= lead else ""
