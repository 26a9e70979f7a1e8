"""Decides which cluster a client belongs to. Invariant: a request is sent only to a node that has shown that cluster's ID.

An address proves nothing. Every cluster from one Compose file has the same name and advertises the same loopback addresses, and a tunnel or
a load balancer can lead elsewhere tomorrow. Only an address that the caller gave can therefore introduce a cluster, and once the client has
found a leader, only a cluster that was restored from a backup of its own can succeed it. That takes a while, because a load balancer may
offer the restore of a drill beside the original.
"""

from dataclasses import dataclass, field

from quorate.cluster.founding import origin_of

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
