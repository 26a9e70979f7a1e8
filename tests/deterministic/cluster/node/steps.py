"""Steps that tests take on a simulated cluster: run a client, restart a node, move it, install a service."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from quorate.cluster.client import Client
from quorate.cluster.config.settings import Listener
from quorate.cluster.node.services import installed_services
from quorate.cluster.replicated_log import DEFAULT_GROUP, FIRST_COMMANDS_VERSION, FIRST_OWN_GROUPS
from quorate.cluster.storage.directory import DataDirectory
from quorate.errors import ChangeRefused
from quorate.protocols.core import Kind, NodeId
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.settings import RunSettings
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


def allow_growth(cluster: SimulatedCluster) -> None:
    """Sets `join = true` on the running nodes, as the operator of a small cluster must before adding to it."""
    for host in cluster.hosts.values():
        host.config = host.config.model_copy(update={"join": True})
        host.node.config = host.node.config.model_copy(update={"join": True})


def is_quiet(cluster: SimulatedCluster) -> bool:
    """Returns whether all logs are marked, all groups are created and all entries are applied."""
    return cluster.has_converged() and all(
        replica.applier.machine.version for group in cluster.groups for replica in cluster.replicas(group)
    )


async def removed(client: Client, name: NodeId) -> None:
    """Removes a member as soon as the previous change is decided."""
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
    """Changes the node's addresses from its next start on, without changing `members`."""
    peer, client = (Listener(listen=f"{host.name}:{each}") for each in (port, port + 1))
    host.config = host.config.model_copy(update={"peer": peer, "client": client})


def opened(host: Host) -> DataDirectory:
    host.disk.restart()
    config = host.config
    return DataDirectory.open(config.data, cluster=config.cluster, node=host.name, engine=config.engine, files=host.disk, rng=host.rng)


def versions(cluster: SimulatedCluster) -> set[tuple[str, int]]:
    return {(group, replica.applier.machine.version) for group in cluster.groups for replica in cluster.replicas(group)}


@contextmanager
def unfinished_cluster(settings: RunSettings, version: int = FIRST_COMMANDS_VERSION) -> Iterator[SimulatedCluster]:
    """Starts a cluster on the directories that a release with this command version leaves when it has formed a cluster."""
    with SimulatedCluster(1, settings) as cluster:
        with ExitStack() as stack:
            first = {name: stack.enter_context(opened(host)) for name, host in cluster.hosts.items() if not host.config.join}
            for directory in first.values():
                directory.record_commands_version(version)
                directory.record_bootstrap(cluster.hosts["n1"].config.configuration({name: its.storage for name, its in first.items()}))
        cluster.start()
        older = {(group, version) for group in (DEFAULT_GROUP, *FIRST_OWN_GROUPS)}
        assert cluster.run_until(lambda: older <= versions(cluster), LIMIT)
        yield cluster


def logged(cluster: SimulatedCluster, group: str) -> list[bytes]:
    """Returns the commands in the logs of the group's replicas."""
    return [entry.data for replica in cluster.replicas(group) for entry in replica.core.state.log.entries if entry.kind == Kind.COMMAND]


def postpone_freeing(cluster: SimulatedCluster, delay_s: float) -> None:
    """Delays the background work of bulk deletions in the default group, as if they had millions of keys."""
    for replica in cluster.replicas():
        store = replica.machine.store
        store.in_background = lambda work, start=store.in_background: asyncio.get_running_loop().call_later(delay_s, start, work)
