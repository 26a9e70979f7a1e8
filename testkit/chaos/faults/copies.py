"""Copies the data directory of a node, and then uses the copy as an operator should not: as a clone, or in place of the original.

These functions block, and leave no copy and no extra process behind. A copy's folder is named after the fault's ID, so that the watchdog
can delete it if this process is killed.
"""

import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import tomli_w

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local import LocalCluster, NotReady
from quorate.cluster.local.directory import give_etcd_port, new_node, node_settings
from quorate.cluster.local.ports import free_ports
from quorate.cluster.local.process import node_command, spawn
from quorate.cluster.targets.logs import readable, tail
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults import claims

CLONE_S_MAX = 20.0
"""How long a clone that no peer refuses may run."""
POLL_S = 0.05
"""How often the fault of a running clone checks whether the cluster has been healed."""


@contextmanager
def killed(cluster: LocalCluster, name: str, id: str) -> Iterator[Path]:
    """Kills a node and yields its data directory. The end of another fault cannot start the node until the block ends."""
    while True:
        claims.require(cluster, id)
        cluster.kill(name)
        with cluster.directory.changing() as record:
            claims.require(cluster, id)
            if not record.nodes[name].running:
                yield cluster.data_path(name)
                return


@contextmanager
def _copy_of(cluster: LocalCluster, name: str, id: str) -> Iterator[Path]:
    """Kills a node, copies its directory and starts it again, so that its peers know the copy to be outdated."""
    with TemporaryDirectory(prefix=f"{id}.copy.", dir=cluster.directory.node_path(name)) as folder:
        with killed(cluster, name, id) as data:
            copy = shutil.copytree(data, Path(folder, "data"))
        cluster.start(name)
        try:
            cluster.wait_ready(name)
        except NotReady:
            if cluster.exit_code(name) not in (0, -signal.SIGKILL, -signal.SIGTERM):
                raise
            raise Unavailable(f"the fault {id} was abandoned, because another fault or program stopped {name} during its restart") from None
        claims.require(cluster, id)
        yield copy


def delete_copies(cluster: LocalCluster, name: str, id: str) -> None:
    for folder in cluster.directory.node_path(name).glob(f"{id}.copy.*"):
        shutil.rmtree(folder)


def roll_back_disk(cluster: LocalCluster, name: str, id: str) -> None:
    """Leaves the node stopped, with an older copy of its data directory."""
    with _copy_of(cluster, name, id) as copy, killed(cluster, name, id) as data:
        cluster.wipe(name)
        copy.rename(data)


def run_clone(cluster: LocalCluster, name: str, id: str) -> str:
    """Runs a second process with the node's identity at other addresses until it exits, and returns the last line of its log."""
    with _copy_of(cluster, name, id) as copy:
        record, ports = cluster.record, iter(free_ports(4, copy))
        original = record.nodes[name]
        clone = record.nodes[name] = new_node(original.number, ports, join=original.join)
        clone.settings = original.settings
        if cluster.etcd_endpoints:
            give_etcd_port(clone, next(ports))
        config, log = copy.with_name("clone.toml"), copy.with_name("clone.log")
        config.write_text(tomli_w.dumps(node_settings(record, name, copy)), "utf-8")
        with spawn(node_command(config, attached=True), log=log, directory=copy.parent, attached=True, environment={}) as process:
            deadline = monotonic() + CLONE_S_MAX
            try:
                while process.poll() is None and monotonic() < deadline:
                    claims.require(cluster, id)
                    sleep_blocking(POLL_S)
            finally:
                process.kill()
        return " ".join(readable(name, line) for line in tail(log, 1))
