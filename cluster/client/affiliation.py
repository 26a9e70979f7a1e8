"""Decides which cluster a client belongs to. Invariant: a request is sent only to a node that has shown that cluster's ID.

An address proves nothing. Every cluster from one Compose file has the same name and advertises the same loopback addresses, and a tunnel or
a load balancer can lead elsewhere tomorrow. Only an address that the caller gave can therefore introduce a cluster, and once the client has
found a leader, only a cluster that was restored from a backup of its own can succeed it.
"""

from dataclasses import dataclass, field

from quorate.cluster.founding import origin_of

OTHER_CLUSTER = "belongs to another cluster with the same name: its ID is {}, expected {}"
REPLACED = "if the cluster was replaced on purpose, restart this program"


@dataclass(slots=True)
class Affiliation:
    """The cluster that a client uses. It outlasts the client's connections."""

    name: str = ""
    """The name of the cluster, as reported by the first node that responded."""
    id: str = ""
    """The ID of the cluster, or an empty string until a node has reported one."""
    is_settled: bool = False
    """True once a node has reported a leader. Until then, the first node may have been left over from an abandoned cluster."""
    _former_ids: set[str] = field(default_factory=set)

    def objection_to(self, name: str, id: str, *, is_given: bool, knows_leader: bool, has_alternative: bool) -> str:
        """Returns the reason why the client must not use a node of this cluster, or an empty string if it may.

        Args:
            name: The name of the node's cluster.
            id: The ID of the node's cluster, or an empty string if the node has none yet.
            is_given: Whether the caller gave the node's address.
            knows_leader: Whether the node reports a leader.
            has_alternative: Whether another node of the client's cluster is responding.
        """
        if self.name not in ("", name):
            return f"belongs to cluster {name}, not {self.name}"
        if id in ("", self.id) or (is_given and not self.id):
            return ""
        if not self.id:
            return "has a cluster ID that no given endpoint has confirmed"
        if not is_given:
            return OTHER_CLUSTER.format(id, self.id)
        if self.is_settled:
            may_change = self._is_successor(id) and not has_alternative
        else:
            may_change = knows_leader or not has_alternative
        return "" if may_change else OTHER_CLUSTER.format(id, self.id) + ("" if has_alternative else f"; {REPLACED}")

    def _is_successor(self, id: str) -> bool:
        """Returns True if the cluster was restored from a backup of this one, or of one that this one was restored from."""
        return id != origin_of(id) == origin_of(self.id) and id not in self._former_ids

    def record(self, name: str, id: str, *, knows_leader: bool) -> None:
        """Notes the cluster of a node to which there is no objection."""
        self.name = name
        if id not in ("", self.id):
            if self.is_settled:
                self._former_ids.add(self.id)
            self.id = id
        self.is_settled |= knows_leader and bool(id)
