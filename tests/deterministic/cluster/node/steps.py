"""Steps that tests take on a simulated cluster: run a client, restart a node, move it, install a service."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.cluster.client import Client
from quorate.cluster.config.settings import Listener
from quorate.cluster.node.services import installed_services
from quorate.cluster.storage.directory import DataDirectory
from quorate.errors import ChangeRefused
from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from tests.support.packages import install

GROUP = "_words"
WORDS = f"""
from quorate.services import Service
from tests.support.cluster.node.world import Words

class WordsService(Service):
    name = "words"
    groups = ("{GROUP}",)

    @classmethod
    def machine(cls):
        return Words()
"""
LIMIT = 60 * SECOND


@pytest.fixture
def install_words(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], None]]:
    def do() -> None:
        install(tmp_path, "words", WORDS, {"quorate.services": {"words": "words:WordsService"}})
        monkeypatch.syspath_prepend(tmp_path)
        installed_services.cache_clear()

    yield do
    monkeypatch.undo()
    installed_services.cache_clear()


def do(cluster: SimulatedCluster, work) -> object:
    process = next(process for process in cluster.loop.processes if process.name == "c1" and process.alive)
    task = process.spawn(work)
    assert cluster.run_until(task.done, LIMIT)
    return task.result()


def is_quiet(cluster: SimulatedCluster) -> bool:
    """All logs are marked, all groups founded, and everything is applied."""
    return cluster.has_converged() and all(
        replica.applier.machine.version for group in cluster.groups for replica in cluster.replicas(group)
    )


async def removed(client: Client, name: NodeId) -> None:
    """As soon as the change before is decided."""
    while True:
        with suppress(ChangeRefused):
            return await client.remove_member(name)
        await asyncio.sleep(0.1)


def restart(cluster: SimulatedCluster, *, but: NodeId = "") -> None:
    for host in cluster.hosts.values():
        host.crash(power_loss=False)
    for host in cluster.hosts.values():
        if host.name != but:
            host.start()


def listen_at(host: Host, port: int) -> None:
    """From its next start on; `members` stays as it is."""
    peer, client = (Listener(listen=f"{host.name}:{each}") for each in (port, port + 1))
    host.config = host.config.model_copy(update={"peer": peer, "client": client})


def opened(host: Host) -> DataDirectory:
    host.disk.restart()
    config = host.config
    return DataDirectory.open(config.data, cluster=config.cluster, node=host.name, engine=config.engine, files=host.disk, rng=host.rng)


def versions(cluster: SimulatedCluster) -> set[tuple[str, int]]:
    return {(group, replica.applier.machine.version) for group in cluster.groups for replica in cluster.replicas(group)}
