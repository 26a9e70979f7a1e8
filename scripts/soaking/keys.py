"""The preset `keys`: reads and writes under faults that damage no data, so that it also suits a cluster that is already running.

A preset chooses the cluster, the faults and the load, and what happens between two rounds. This one needs no optional dependency.
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from quorate import ChangeRefused, Client, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import OWN_GROUP
from quorate.cluster.targets import Target
from quorate.testkit import demo
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON, ClusterUnderTest
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.run import STATES_MAX
from quorate.testkit.chaos.scenario import Load, RandomFaults, Scenario
from quorate.testkit.chaos.target_options import selected_target
from quorate.testkit.chaos.workloads import KEYS
from quorate.testkit.chaos.workloads.load import KeysWorkload
from quorate.testkit.checkers.verdict import Budget
from soaking import resources

BUDGET = Budget(120, STATES_MAX)
LOAD = Load(clients=9, rate=120)
LOG = {"snapshot_mib": 1, "keep_mib": 1, "segment_mib": 2}
"""With a small log, the nodes go through many cycles of snapshots and segments."""
PADDING = [bytes(32 << 10)] * 32 * LOG["keep_mib"]
"""Values that fill the part of a log that is kept behind a snapshot. A quiet group would take hours, which looks like a leak."""
FAULTS = (
    "isolate leader",
    "isolate one-follower",
    "one-way leader / follower",
    "flapping 200ms --link leader>*",
    "jitter 20ms±15ms",
    "drop 10%",
    "duplicate 20%",
    "reorder 20% 30ms",
    "corrupt 1%",
    "kill leader",
    "kill all",
    "pause leader",
)


def keys_workload(operations: Counter[str]) -> type[KeysWorkload]:
    """Returns a workload that counts its acknowledged operations in `operations`."""

    class CountedWorkload(KeysWorkload):
        acknowledged_min = 2 * LOAD.rate  # The default suits a much higher rate.

        async def __aexit__(self, *_: object) -> None:
            await super().__aexit__()
            operations[KEYS] = self.meter.acknowledged

    return CountedWorkload


async def try_snapshot(group: Client, node: str) -> bool:
    try:
        await group.snapshot(node)
    except ChangeRefused:  # The padding has just caused a snapshot, which is still in progress.
        return False
    return True


class KeysPreset:
    required: tuple[str, ...] = ()
    """The operations that must succeed at some time in the run, although not in every round."""

    def __init__(self, cluster: Target, *, owns_cluster: bool) -> None:
        self.cluster, self.owns_cluster = cluster, owns_cluster

    async def scenario(self, number: int, progress: float) -> Scenario:
        """Returns the scenario of a round. `progress` is the fraction of the run that has passed."""
        faults = RandomFaults(tuple((text, parse(text)) for text in FAULTS), together=1)
        return replace(scenario_files.named("everything"), name="random faults", nodes=len(self.cluster.names), load=LOAD, random=faults)

    def workload(self, folder: Path, operations: Counter[str]) -> type[KeysWorkload]:
        return keys_workload(operations)

    async def audit(self, operations: Counter[str]) -> list[str]:
        """Returns the problems of the load that has no recorded history, and adds its operations to `operations`."""
        return []

    async def measure(self) -> resources.Usage:
        """Returns the usage after a round. The test's own cluster first gets empty histories, and logs of the same size each time."""
        if not self.owns_cluster:
            return {name: await resources.of_process(pid) for name, pid in self.cluster.pids.items() if pid and name in self.cluster.names}
        assert isinstance(self.cluster, LocalCluster)
        async with connect(self.cluster.endpoints, timeout=60) as client:
            await client.delete_prefix("chaos/")
            for name in (await client.status()).groups:
                group = client.group(name)
                if not name.startswith(OWN_GROUP):
                    for value in PADDING:
                        await group.put("padding", value)
                    await group.compact((await group.stats()).revision)
                for node in self.cluster.names:
                    await demo.until(partial(try_snapshot, group, node), f"a snapshot of {name} on {node}")
        return await resources.of_nodes(self.cluster)


@contextmanager
def own_cluster(options: argparse.Namespace, *groups: str, has_etcd: bool = False) -> Iterator[LocalCluster]:
    resources.install_probe(options.out)
    settings = {**FAULTS_ON, "groups": list(groups), "log": LOG}
    with LocalCluster.create(options.out / "cluster", engine=options.engine or "raft", settings=settings, proxied=True) as cluster:
        if has_etcd:
            cluster.enable_etcd()
        cluster.start()
        cluster.wait_ready()
        yield cluster


@asynccontextmanager
async def prepared(options: argparse.Namespace) -> AsyncIterator[KeysPreset]:
    with ExitStack() as stack:
        target = selected_target(options)
        preset = KeysPreset(target or stack.enter_context(own_cluster(options)), owns_cluster=target is None)
        # This refuses a cluster that runs another engine, or cannot have all of the faults.
        await asyncio.to_thread(ClusterUnderTest.running, await preset.scenario(1, 0), options.engine or "", preset.cluster)
        yield preset
