"""The disk of the leader gets low, then that of a second node, then one of them has room again."""

from contextlib import suppress

from quorate.errors import Overloaded
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from tests.deterministic.cluster.node.steps import do, is_quiet
from tests.deterministic.cluster.safeguards.restore_campaigns import old_cluster
from tests.support.cluster.safeguards.campaign import Violation, wait_until

RESERVE_MIB = 256
NOTICED_NS = 3 * SECOND
"""The time for all nodes to learn which disks are low, and for a leadership transfer."""
ANSWER_S = 0.5
"""How long a client retries a refused request."""


def only_a_low_majority_refuses(seed: int) -> None:
    """Nothing fails while the disks change, so that only a transfer moves the leadership."""
    with old_cluster(seed, reserve_mib=RESERVE_MIB) as world:
        cluster, client, rng = world.cluster, world.client, world.rng
        wait_until(cluster, "the cluster is idle", lambda: is_quiet(cluster))
        first = cluster.hosts[cluster.leader()]
        second = rng.choice([host for host in world.hosts if host is not first])

        first.free_bytes = rng.randrange(RESERVE_MIB << 20)
        if not cluster.run_until(lambda: not {first.name, None} & set(map(cluster.leader, cluster.groups)), NOTICED_NS):
            raise Violation(f"leader low on disk: {first.name}")
        if not _is_served(cluster, client.put("key", "one is low", timeout=ANSWER_S)):
            raise Violation(f"blocked by one full disk: {first.name}")

        second.free_bytes = rng.randrange(RESERVE_MIB << 20)
        cluster.run_for(NOTICED_NS)
        if _is_served(cluster, client.put("key", "two are low", timeout=ANSWER_S)):
            raise Violation(f"written despite full disks: {first.name}, {second.name}")
        if not _is_served(cluster, client.delete("key", timeout=ANSWER_S)):
            raise Violation(f"delete refused: by {cluster.leader()}")

        freed = rng.choice([host for host in (first, second) if host.name != cluster.leader()])
        freed.free_bytes = 2 * RESERVE_MIB << 20
        cluster.run_for(NOTICED_NS)
        if not _is_served(cluster, client.put("key", "one is low again", timeout=ANSWER_S)):
            raise Violation(f"refused despite free space: on {freed.name}")


def _is_served(cluster: SimulatedCluster, request) -> bool:
    with suppress(Overloaded):
        do(cluster, request)
        return True
    return False
