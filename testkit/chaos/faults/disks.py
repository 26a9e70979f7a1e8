"""Gives faults access to the data directories of a target that has `Capability.FILES`. All methods block.

A local cluster's directories are changed by this process. Those of a Compose project are changed by a temporary container that has the
node's volumes and user, so the files keep their owner, and an operation is completed even if this process is killed.
"""

import inspect
import json
import shlex
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import tomli_w

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import SERVICES_WITH_PORTS, give_service_port, new_node, node_settings
from quorate.cluster.local.ports import free_ports
from quorate.cluster.local.process import node_command, spawn
from quorate.cluster.targets import ComposeCluster, Target
from quorate.cluster.targets.docker import COMMAND_S
from quorate.cluster.targets.logs import tail
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults import disk_operations
from quorate.testkit.chaos.faults.disk_operations import POLL_S, Disk, Impossible
from quorate.testkit.chaos.faults.kinds import NotAFault

Operation = Callable[[Disk], str]
"""A function of `disk_operations`."""


class CloneProcess(NamedTuple):
    process: subprocess.Popen[bytes]
    log: Path


class Disks(ABC):
    cluster: LocalCluster | ComposeCluster

    @abstractmethod
    def preventing_starts(self) -> AbstractContextManager[object]:
        """Makes every command that starts a node wait until the block ends."""

    @abstractmethod
    def apply(self, operation: Operation, name: str, id: str = "", seed: int = 0, is_wanted: Callable[[], bool] = lambda: True) -> str:
        """Applies an operation to a node's directory for the fault `id`, and returns its result. Raises NotAFault if it is impossible."""

    @abstractmethod
    def clone(self, name: str, copy: str) -> AbstractContextManager[CloneProcess]:
        """Runs a second process with the node's identity, at other addresses and on a copy of its directory, until the block ends."""


def disks_of(cluster: Target) -> Disks:
    if isinstance(cluster, ComposeCluster):
        return _ComposeDisks(cluster)
    assert isinstance(cluster, LocalCluster), cluster
    return _LocalDisks(cluster)


class _LocalDisks(Disks):
    cluster: LocalCluster

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster

    def preventing_starts(self) -> AbstractContextManager[object]:
        return self.cluster.directory.locked()

    def apply(self, operation: Operation, name: str, id: str = "", seed: int = 0, is_wanted: Callable[[], bool] = lambda: True) -> str:
        try:
            return operation(Disk(self.cluster.data_path(name), id, seed, is_wanted))
        except Impossible as error:
            raise NotAFault(str(error)) from None

    @contextmanager
    def clone(self, name: str, copy: str) -> Iterator[CloneProcess]:
        data = Path(copy)
        record, ports = self.cluster.record, iter(free_ports(3 + len(SERVICES_WITH_PORTS), data))
        original = record.nodes[name]
        clone = record.nodes[name] = new_node(original.number, ports, join=original.join)
        clone.settings = original.settings
        for service in filter(original.service_address, SERVICES_WITH_PORTS):
            give_service_port(clone, service, next(ports))
        config, log = data.with_name("clone.toml"), data.with_name("clone.log")
        config.write_text(tomli_w.dumps(node_settings(record, name, data)), "utf-8")
        with spawn(node_command(config, attached=True), log=log, directory=data.parent, attached=True, environment={}) as process:
            try:
                yield CloneProcess(process, log)
            finally:
                process.kill()


class _ComposeDisks(Disks):
    cluster: ComposeCluster

    def __init__(self, cluster: ComposeCluster) -> None:
        self.cluster = cluster

    def preventing_starts(self) -> AbstractContextManager[object]:
        return self.cluster._preventing_starts()

    def apply(self, operation: Operation, name: str, id: str = "", seed: int = 0, is_wanted: Callable[[], bool] = lambda: True) -> str:
        command = shlex.join(["python", "-P", "-c", inspect.getsource(disk_operations), operation.__name__, id, str(seed)])
        with TemporaryDirectory() as folder:
            log, deadline = Path(folder, "log"), monotonic() + COMMAND_S
            with self.cluster._beside(name, f"exec {command}", log) as process:
                while process.poll() is None and monotonic() < deadline and is_wanted():
                    sleep_blocking(POLL_S)
            lines = tail(log, 3)
        for line in lines:
            with suppress(ValueError):  # Docker prints its warnings and errors to the same file.
                match json.loads(line):
                    case {"result": str(result)}:
                        return result
                    case {"refusal": str(reason)}:
                        raise NotAFault(f"{name}: {reason}")
        raise Unavailable(f"cannot change the data directory of {name} in a temporary container: {' '.join(' '.join(lines).split())}")

    @contextmanager
    def clone(self, name: str, copy: str) -> Iterator[CloneProcess]:
        addresses = "QUORATE_PEER__ADVERTISE=$HOSTNAME:7101 QUORATE_CLIENT__ADVERTISE=$HOSTNAME:7001"
        script = f"QUORATE_DATA={shlex.quote(copy)} {addresses} exec quorate node --until-stdin-closes"
        with TemporaryDirectory() as folder, self.cluster._beside(name, script, log := Path(folder, "log"), has_network=True) as process:
            yield CloneProcess(process, log)
