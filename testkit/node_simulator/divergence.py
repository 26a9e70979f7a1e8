"""The fault `corrupt-state`, and the operator who follows the runbook to repair it."""

import asyncio
from contextlib import suppress

from quorate.cluster.client.client import Client
from quorate.cluster.client.replicas import check_replicas, rebuild_replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError
from quorate.testkit.node_faults.corrupt_state import corrupt_state
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.loop import Process

NODES_MIN = 3
"""The smallest cluster in which a majority can outvote a replica."""
STEP_S = 0.5
"""The time between the operator's commands, during which other faults can strike."""


class Corruptions:
    """Corrupts one replica at a time."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._operator: tuple[Client, Process] | None = None
        self._repair: asyncio.Task[None] | None = None

    @property
    def is_repaired(self) -> bool:
        return self._repair is None or self._repair.done()

    def inject(self, host: Host) -> bool:
        if not self.is_repaired or self._cluster.settings.nodes < NODES_MIN or host.node is None or not host.node.groups:
            return False
        corrupt_state(host.node.groups[DEFAULT_GROUP])
        client, process = self._operator = self._operator or self._cluster.client("operator")
        self._repair = process.spawn(_repair(client))
        return True


async def _repair(client: Client) -> None:
    while True:
        await asyncio.sleep(STEP_S)
        with suppress(QuorateError):
            report = await check_replicas(client, DEFAULT_GROUP)
            if report.result == "equal":
                return
            for name in report.diverged:
                await asyncio.sleep(STEP_S)
                await rebuild_replica(client, DEFAULT_GROUP, name, source=next(iter(report.majority or report.hashes), None))
