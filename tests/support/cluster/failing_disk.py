"""A leader's disk fails under load."""

import asyncio

from quorate.cluster.local import LocalCluster
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload


async def disk_fails_under_load(cluster: LocalCluster, faults: dict[str, int], word: str) -> None:
    """After any disk failure, the leader must step down, report why and acknowledge nothing more. It recovers with a healthy disk."""
    async with Workload(cluster.endpoints) as load:
        await load.progress(200)
        leader = await asyncio.to_thread(cluster.wait_leader)
        cluster.call(leader, "fault_disk", faults, 0, "", timeout_s=PATIENCE_S)
        await until(lambda: not cluster.status(leader, timeout_s=PATIENCE_S).ready, f"{leader} says that it is not ready", blocking=True)
        await asyncio.to_thread(cluster.wait_leader, other_than=leader)
        await load.progress(200)
        status = cluster.status(leader, timeout_s=PATIENCE_S)
        await load.stop()

        assert "failed" == status.groups["default"].role
        assert word in status.ready_detail, status.ready_detail
        assert [] == await load.verify()

        cluster.kill(leader)
        cluster.start(leader)
        await asyncio.to_thread(cluster.wait_ready, leader)

        assert [] == await load.verify()
