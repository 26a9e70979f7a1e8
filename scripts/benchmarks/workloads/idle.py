"""Measures the CPU time of three idle nodes without clients, for each number of groups. etcd is compared with one group.

Every measurement has a new cluster, and no other cluster runs beside it.
"""

import shutil
import time

from benchmarks import peers
from benchmarks.peers.etcd import Etcd
from benchmarks.processes import cores_used
from benchmarks.quorate_cluster import Quorate
from benchmarks.rounds import turns
from benchmarks.run import READY_TIMEOUT_S, Run
from quorate.cluster.node.monitoring.readiness import BARRIER_INTERVAL_MS_PER_GROUP

SETTLE_S = 3


def settle(group_count: int) -> None:
    """Waits for the work that follows a start. Querying the readiness of a node schedules a read barrier in every group."""
    time.sleep(SETTLE_S + group_count * BARRIER_INTERVAL_MS_PER_GROUP / 1000)


def measure(run: Run) -> None:
    if run.options.against:
        peers.check_server("etcd")
    for count in run.options.counts:
        groups, systems = [f"g{number}" for number in range(1, count)], [*run.checkouts, *(run.options.against if count == 1 else ())]
        for round_, load, system in turns(run.options.rounds, [f"CPU time (ms per second), groups: {count:,}"], systems):
            data, root = run.data / system, run.checkouts.get(system)
            cluster = Quorate(run.children, data, groups=groups, root=root) if root else Etcd(run.children, data)
            cluster.start(READY_TIMEOUT_S)
            settle(count)
            run.record(round_, load, system, 1000 * sum(cores_used([member.pid for member in cluster.members], run.options.secs)))
            run.children.end_all()
            shutil.rmtree(data)
