"""Applies a client's affiliation to its endpoints: admits the nodes of its cluster, and disconnects from the others."""

from collections import Counter

from quorate.cluster.client.affiliation import OTHER_CLUSTER
from quorate.cluster.client.network import Endpoint, Network
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.replicated_log import OLDEST_PROTOCOL_VERSION, OLDEST_RELEASE, WAY_FORWARD

COMPARE_MS = 250
"""How long a new client waits for a majority of its endpoints to name the same cluster. One that is down must not delay it further."""
UNCOMPARED = "the other endpoints have not responded yet"


def admits(network: Network, endpoint: Endpoint, status: NodeStatus, *, knows_leader: bool) -> bool:
    """Returns True if requests may be sent to the node that has reported this status. Disconnects from a node of another cluster."""
    affiliation, id = network.affiliation, status.cluster_id
    if not affiliation.is_settled and knows_leader and id and (doubt := _doubt_about(network, endpoint, id)):
        endpoint.is_responsive, endpoint.problem, endpoint.awaits_comparison = False, doubt, doubt is UNCOMPARED
        return False
    endpoint.awaits_comparison = False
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
    if status.protocol < OLDEST_PROTOCOL_VERSION:  # The connection stays open for `quorate upgrade status`.
        endpoint.name, endpoint.is_responsive = status.node, False
        endpoint.problem = f"runs a release before {OLDEST_RELEASE}, which this client does not support; {WAY_FORWARD}"
        return False
    affiliation.record(status.cluster, id, knows_leader=knows_leader)
    return True


def _doubt_about(network: Network, endpoint: Endpoint, id: str) -> str:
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
    return UNCOMPARED if 0 < unknown_count >= lead else ""
