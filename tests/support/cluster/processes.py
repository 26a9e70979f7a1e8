"""Clusters of real node processes. A test that stops, breaks or reconfigures a node gets a cluster of its own."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from quorate.cluster.client.status import NodeStatus
from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.local import LocalCluster
from tests.support.waiting import PATIENCE_S, wait_until

SERVICE_GROUPS = ("_topics", "_transactions")
FAULTY = {"faults": {"files": True, "admin": True}}
"""Settings with which a node accepts injected faults and keeps unsynced data in memory, so that kill -9 loses it as a power cut would."""
STEADY = {"timing": {"election_timeout_ms": 5_000}}
"""Settings with which a busy machine does not cause an election. The death of a leader is still noticed at once, by its connections."""


@contextmanager
def running_cluster(directory: Path, **options: object) -> Iterator[LocalCluster]:
    """Yields a new cluster once all its nodes and groups are ready. `options` go to `LocalCluster.create`."""
    with LocalCluster.create(directory, **options) as cluster:
        cluster.start()
        wait_complete(cluster)
        yield cluster


def wait_complete(cluster: LocalCluster) -> None:
    """Waits until every node is ready and knows a leader of each service's group, which a new cluster creates only after it is ready."""
    groups = () if cluster.record.engine in UNSAFE else SERVICE_GROUPS  # log shipping hosts no services

    def is_complete(status: NodeStatus | None) -> bool:
        return status is not None and status.ready and all(name in status.groups and status.groups[name].leader for name in groups)

    cluster.wait_ready(timeout_s=PATIENCE_S)
    wait_until(lambda: all(map(is_complete, cluster.statuses().values())), "every node hosts the groups of the services")


def follower(cluster: LocalCluster) -> str:
    leader = cluster.wait_leader()
    return next(name for name in cluster.names if name != leader)
