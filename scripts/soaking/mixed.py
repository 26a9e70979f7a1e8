"""The preset `mixed`: every workload and the application, under all faults, on a cluster of its own."""

import argparse
import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from secrets import token_hex

from quorate import Client, connect
from quorate.cluster.kv.locks import ENDED_MAX
from quorate.cluster.kv_api import commands
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.chaos.workloads.load import KeysWorkload
from quorate.testkit.databases.servers import PostgreSQL, running
from quorate.transactions import Coordinator
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.model.topics.operations import Join
from quorate.transactions.node.coordinator.outcomes import RETENTION_MS
from soaking import resources
from soaking.keys import PADDING, KeysPreset, own_cluster
from soaking.ledgers import CONSUMER_GROUP, SECOND_GROUP, TOPIC
from soaking.rounds import ApplicationProcess, mixed_workload, scenario_of
from soaking.sleepers import SLEEPING_GROUPS

SPARED_FROM = 0.05
"""The fraction of the run after which one node is no longer restarted, because a restart would hide a leak."""
NUMBERS_AT_ONCE, NUMBERS_OVER_TIME = 30, 180
"""The member numbers that faults may use from the start, and gradually during the run. A group has only 255 in its lifetime."""
RECORD_BYTES = 200
"""The memory that a node needs for one outcome or message id. It retains those for an hour, and no setting shortens that."""


class MixedPreset(KeysPreset):
    cluster: LocalCluster
    required = tuple(f"wake_{name}" for name in SLEEPING_GROUPS)

    def __init__(self, cluster: LocalCluster, application: ApplicationProcess) -> None:
        super().__init__(cluster, owns_cluster=True)
        self._application, self._task_count = application, 0
        self._record_counts: dict[float, int] = {}
        """The number of outcomes and message ids that each round has added, by the time at which they expire."""

    async def scenario(self, number: int, progress: float) -> Scenario:
        async with connect(self.cluster.endpoints, timeout=60) as client:
            used_count = max(member.number for member in await client.members())
        may_rejoin = used_count < NUMBERS_AT_ONCE + NUMBERS_OVER_TIME * progress
        return scenario_of(number, spares_a_node=progress >= SPARED_FROM, may_rejoin=may_rejoin)

    def workload(self, folder: Path, operations: Counter[str]) -> type[KeysWorkload]:
        return mixed_workload(self.cluster, self._application, folder, operations)

    async def audit(self, operations: Counter[str]) -> list[str]:
        audit = await self._application.audit()
        operations.update(audit.operations)
        self._task_count = audit.task_count
        self._record_counts[time.monotonic() + RETENTION_MS / 1000] = audit.transaction_count + operations["message"] + len(PADDING)
        return audit.problems

    async def measure(self) -> resources.Usage:
        async with connect(self.cluster.endpoints, timeout=60) as client, Coordinator(client, service="padding") as coordinator:
            for value in PADDING:
                await coordinator.send("padding", value)
            await TopicsAdministration(client, "", token_hex).forget("padding")
        record_count = sum(count for expiry_s, count in self._record_counts.items() if expiry_s > time.monotonic())
        usage = await super().measure()
        for name in self.cluster.names:
            usage[name]["retained_mib"] = round(record_count * RECORD_BYTES / 2**20, 2)
        return {"application": await resources.of_process(self._application.pid) | {"tasks": self._task_count}} | usage


async def reach_retention_limits(client: Client) -> None:
    """Lowers or fills the retention limits that the load would take many hours to reach, so that only a leak makes a node grow."""
    topics = TopicsAdministration(client, "", token_hex)
    await topics.write(Join(TOPIC, CONSUMER_GROUP))  # This creates the topic, unless the application's consumer already has.
    await topics.keep(TOPIC, ms=600_000, count=500, size=1 << 20)

    async def finish_branches(group: Client, count: int) -> None:
        for _ in range(count):
            id = token_hex(35)  # The ID of a real branch has about this length.
            for command in commands.prepare(id, 1, [], [], [(id.encode(), b"", 0)]), commands.finish(id, 1, commit=False):
                await group.propose(commands.encode(command), timeout=60)

    await asyncio.gather(*(finish_branches(group, ENDED_MAX // 100) for group in (client, client.group(SECOND_GROUP)) for _ in range(100)))


@asynccontextmanager
async def prepared(options: argparse.Namespace) -> AsyncIterator[MixedPreset]:
    with running(PostgreSQL) as server, own_cluster(options, SECOND_GROUP, *SLEEPING_GROUPS, has_etcd=True) as cluster:
        urls = [server.url(await server.new_database(), server.drivers[0]) for _ in range(2)]
        http_addresses = ",".join(map(cluster.http_address, cluster.names))
        async with ApplicationProcess.running(options.out / "application.log", cluster.endpoints, http_addresses, *urls) as application:
            async with connect(cluster.endpoints, timeout=60) as client:
                await reach_retention_limits(client)
            yield MixedPreset(cluster, application)
