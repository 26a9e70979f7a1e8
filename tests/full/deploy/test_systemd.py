"""The unit that a node prints is checked with systemd's own tools, and the node sends its readiness notification."""

import shutil
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour

CONFIG = """
cluster = "shop"
node = "n1"
data = "/var/lib/quorate"
peer.listen = "127.0.0.1:7101"
client.listen = "127.0.0.1:7001"
members.n1 = { number = 1, peer = "127.0.0.1:7101", client = "127.0.0.1:7001" }
"""


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed: apt-get install systemd")
def test_the_unit_passes_systemd_verification(tmp_path: Path) -> None:
    quorate, config, unit = Path(sys.executable).with_name("quorate"), tmp_path / "node 1.toml", tmp_path / "quorate.service"
    config.write_text(CONFIG)
    printed = subprocess.run([quorate, "node", "--config", config, "--print-unit"], capture_output=True, text=True, timeout=60)
    unit.write_text(printed.stdout)
    checked = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, timeout=60)

    shipped = page("deploy/quorate.service").replace("/usr/local/bin/quorate", str(quorate))
    assert shipped.replace("/etc/quorate/n1.toml", f"'{config}'") == printed.stdout, printed.stderr
    assert [] == [line for line in (checked.stdout + checked.stderr).splitlines() if "quorate" in line]


def test_manual_restarts_are_not_limited_and_a_failing_node_is_restarted_slowly() -> None:
    settings = dict(line.split("=", 1) for line in page("deploy/quorate.service").splitlines() if "=" in line and line[0] != "#")

    assert "0" == settings["StartLimitIntervalSec"], "the limit applies to manual starts too: systemd.unit(5)"
    assert int(settings["RestartSec"]) >= 5


def test_the_installation_works_twice_and_keeps_the_unit_if_the_settings_are_wrong(tmp_path: Path) -> None:
    [block] = [block.body for block in blocks(page("docs/operations/deployment.md")) if "useradd" in block.body]
    fakes = 'id() { test -e user; }; useradd() { mkdir user; }; systemctl() { echo "systemctl $1"; }'
    commands = f"{fakes}\n{block.replace('/etc/quorate/', '').replace('/etc/systemd/system/', '')}"
    tour, config, unit = Tour(tmp_path), tmp_path / "n1.toml", tmp_path / "quorate.service"
    config.write_text(CONFIG)
    for _ in range(2):
        assert "systemctl daemon-reload\nsystemctl enable" == tour.run(commands, codes=[0])
    installed = unit.read_text()
    config.write_text("no settings")

    assert "systemctl" not in tour.run(commands, codes=[2])
    assert "ExecStart" in installed == unit.read_text()


def test_systemd_is_notified_once_the_node_serves(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
        notices.bind(str(tmp_path / "notices"))
        notices.settimeout(60)
        cluster.start(environment={"NOTIFY_SOCKET": str(tmp_path / "notices")})
        notice = notices.recv(100)

        assert b"READY=1" == notice
        with urllib.request.urlopen(f"http://{cluster.http_address('n1')}/ready", timeout=30) as answer:
            assert 200 == answer.status
