"""Power fails everywhere at once: no node dies while the disk of another still accepts writes."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

from quorate.cluster.local import LocalCluster
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults.devices import NodeFaults
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import ProcessFault
from quorate.testkit.chaos.faults.processes import ProcessInjector
from quorate.testkit.chaos.faults.vocabulary import parse

NAMES = ("n1", "n2", "n3")


class FakeCluster(LocalCluster):
    """A cluster without processes, whose nodes are alive until they are killed or crashed by fault injection."""

    dead: frozenset[str] = frozenset()

    def is_running(self, name: str) -> bool:
        return name not in self.dead

    def kill(self, *names: str) -> None:
        self.dead |= set(names)


class RecordingFaults(NodeFaults):
    """Records each request and its target in order. Each reply takes one event loop iteration."""

    def __init__(self, cluster: FakeCluster, silent: str) -> None:
        super().__init__(cluster)
        self.cluster = cluster
        self.silent = silent
        self.log: list[str] = []

    async def set_disk(self, name: str, faults: Mapping[str, object], *, ttl_s: float, by: str) -> None:
        await self._answer(name)
        self.log.append(f"{name}'s disk stalls" if faults == {"stall": True} else str(faults))

    async def _answer(self, name: str) -> None:
        await asyncio.sleep(0)
        if name == self.silent:
            raise Unavailable(f"{name} refuses the connection")

    async def crash(self, name: str, *, torn: bool, seed: int, stall_ms: int) -> int:
        self.log.append(f"{name} is notified")
        await self._answer(name)
        self.log.append(f"{name} dies")
        self.cluster.dead |= {name}
        return 100


async def cut_power(directory: Path, silent: str = "") -> tuple[Injection, RecordingFaults]:
    cluster = FakeCluster.create(directory / "cluster")
    assert isinstance(cluster, FakeCluster)
    switches = RecordingFaults(cluster, silent)
    fault = parse("kill all --lose-unsynced")
    assert isinstance(fault, ProcessFault)
    injection = Injection("kill", fault, 1, 30.0, NAMES, 0)
    for name in injection.nodes:
        cluster.directory.node_path(name).mkdir(exist_ok=True)  # A running node has its folder.
    await ProcessInjector(cluster, switches).begin(injection)
    return injection, switches


async def test_all_disks_are_frozen_before_all_nodes_are_killed_together(tmp_path: Path) -> None:
    """When killed sequentially, the nodes died a quarter of a second apart, and the last had synced what the first ones lost."""
    injection, switches = await cut_power(tmp_path)

    steps = [f"{name}{what}" for what in ("'s disk stalls", " is notified", " dies") for name in NAMES]
    assert steps == switches.log
    assert {"bytes not synced": 300, "processes": 3} == injection.touched


async def test_a_node_that_does_not_answer_dies_with_the_others(tmp_path: Path) -> None:
    """Found by a run that killed the leader at the same moment: the others died, and were not restarted because this fault had failed."""
    injection, switches = await cut_power(tmp_path, silent="n2")

    assert set(NAMES) == switches.cluster.dead
    assert {"bytes not synced": 200, "processes": 3} == injection.touched
