"""A cluster that began with one node, run by hand: its first node must not found a second cluster after losing its disk."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import tomli_w

from quorate.cluster.client import probe
from quorate.cluster.client.status import NodeStatus
from quorate.errors import Unavailable
from tests.support.older_release import install_older_release
from tests.support.ports import reserved_address
from tests.support.waiting import PATIENCE_S, wait_until

NAMES = "n1", "n2", "n3"
QUORATE = (Path(sys.executable).with_name("quorate"),)


class Nodes:
    """Nodes with their own configuration files. Only n1 is an initial member."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.clients, self._peers = ({name: reserved_address() for name in NAMES} for _ in range(2))
        self.processes: dict[str, subprocess.Popen] = {}

    def start(self, name: str, *, join: bool, environment: dict[str, str] | None = None) -> None:
        self.kill(name)
        first = {"number": 1, "peer": self._peers["n1"], "client": self.clients["n1"]}
        settings = {"cluster": "shop", "node": name, "data": str(self.folder / name), "join": join, "members": {"n1": first}}
        settings |= {"peer": {"listen": self._peers[name]}, "client": {"listen": self.clients[name]}}
        (path := self.folder / f"{name}.toml").write_text(tomli_w.dumps(settings))
        self.processes[name] = subprocess.Popen([*QUORATE, "node", "--config", path], env=os.environ | (environment or {}))
        wait_until(lambda: self.status(name), f"{name} responds")

    def kill(self, name: str) -> None:
        if (process := self.processes.pop(name, None)) is not None:
            process.kill()
            process.wait()

    def status(self, name: str) -> NodeStatus | None:
        with suppress(Unavailable):
            return probe.status(self.clients[name])
        return None

    def wait_ready(self, *names: str) -> None:
        wait_until(lambda: all((status := self.status(name)) and status.ready for name in names), f"{names} are ready")

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        endpoints = ",".join(self.clients[name] for name in self.processes)
        patience = () if words == ("status",) else ("--timeout", str(PATIENCE_S))  # `status` has no such option.
        return subprocess.run([*QUORATE, "--endpoints", endpoints, *words, *patience], capture_output=True, text=True)

    def add(self, name: str) -> subprocess.CompletedProcess[str]:
        return self.run("member", "add", name, "--client", self.clients[name])


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    for name in NAMES:
        made.kill(name)


def test_the_advice_of_member_add_keeps_an_emptied_first_node_from_founding_a_cluster(nodes: Nodes) -> None:
    for name in NAMES:
        nodes.start(name, join=name != "n1")
    assert 0 == nodes.run("put", "balance", "100").returncode
    refused = nodes.add("n2")
    assert (5, True) == (refused.returncode, "set join = true" in refused.stderr), refused

    nodes.start("n1", join=True)
    for name in NAMES[1:]:
        assert 0 == nodes.add(name).returncode
        nodes.wait_ready(name)
    wait_until(lambda: all(len([m for m in group.members if m.voter]) == 3 for group in nodes.status("n2").groups.values()), "all vote")
    for name in NAMES:
        nodes.kill(name)
    shutil.rmtree(nodes.folder / "n1")
    nodes.start("n1", join=True)
    wait_until(lambda: "waiting to be added" in nodes.status("n1").ready_detail, "n1 has decided to wait")
    for name in NAMES[1:]:
        nodes.start(name, join=True)

    assert "100" == nodes.run("get", "balance").stdout.strip()
    assert 0 == nodes.run("member", "replace", "n1").returncode
    nodes.wait_ready(*NAMES)


def test_a_cluster_that_outgrew_its_first_node_earlier_finishes_its_upgrade_only_with_join(nodes: Nodes, tmp_path: Path) -> None:
    older = install_older_release(tmp_path / "older")
    nodes.start("n1", join=False, environment=older)
    nodes.start("n2", join=True, environment=older)
    assert 0 == nodes.add("n2").returncode
    nodes.wait_ready("n1", "n2")
    for name in ("n1", "n2"):
        nodes.start(name, join=name != "n1")
    nodes.wait_ready("n1", "n2")

    wait_until(lambda: "Alarm: n1 would create a second cluster" in nodes.run("status").stdout, "the alarm is shown")
    refused = nodes.run("upgrade", "finish")
    assert (5, True) == (refused.returncode, "set join = true" in refused.stderr), refused
    nodes.start("n1", join=True)
    nodes.wait_ready("n1", "n2")
    wait_until(lambda: 0 == nodes.run("upgrade", "finish").returncode, "the upgrade is finished")
