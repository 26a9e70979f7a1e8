"""Defines the rules for founding a cluster that both nodes and clients need.

A cluster's *founders* are the nodes that create a new cluster when all of them start with empty disks. Such a node cannot know that it was
once a member. It asks the other founders, but not the members that were added later. Invariant: the founders are more than half of the
members, so only the loss of a majority of the disks can create a second cluster.

A cluster id is a hash of the founders' storage ids. That of a restored cluster is ORIGIN/HASH, where ORIGIN is the id of the cluster from
which it descends through one or more restores.
"""

ORIGIN_SEPARATOR = "/"


def origin_of(cluster_id: str) -> str:
    """Returns the id of the cluster from which this one descends through restores, or its own id if it was not restored."""
    return cluster_id.partition(ORIGIN_SEPARATOR)[0]


def founding_problem(node: str, founder_count: int, member_count: int) -> str:
    """Returns the danger and its remedy if this node is one of too few founders for a cluster of this size, or else an empty string."""
    if not 0 < 2 * founder_count <= member_count:
        return ""
    loss = "it lost its disk" if founder_count == 1 else f"its {founder_count} initial members lost their disks"
    return (
        f"{node} would create a second cluster if {loss}; set join = true in the configuration of each initial member, and restart "
        "them one at a time"
    )
