"""`quorate replicas` on real nodes with TLS, access control and different hash seeds."""

import json
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import wait_complete
from tests.support.cluster.secured_cluster import add_shop, done
from tests.support.terminal import Terminal, succeeded
from tests.support.waiting import wait_until


@pytest.mark.every_engine
def test_an_operator_finds_and_rebuilds_a_diverged_replica(tmp_path: Path, engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    terminal = Terminal(tmp_path / "cluster", engine)
    try:
        succeeded(terminal.up("--tls", "--faults", "--set", "timing.election_timeout_ms=3000"))
        cluster = LocalCluster.open(terminal.directory, attached=False)
        wait_complete(cluster)
        add_shop(terminal)
        done(terminal, "put key value")
        report = json.loads(done(terminal, "replicas check --json"))
        assert {"default", "_access", "_topics", "_transactions"} == {each["group"] for each in report["groups"]}

        cluster.call("n2", "fault_state", "default")
        found = terminal("replicas", "check")
        assert (1, True) == (found.code, "replicas rebuild n2" in found.out)
        done(terminal, f"backup {tmp_path / 'online'}")

        cluster.kill("n2")
        assert 3 == terminal("replicas", "check").code
        assert "has diverged" in terminal("backup", str(tmp_path / "offline"), "--data", str(cluster.data_path("n2"))).err
        cluster.start("n2")
        wait_until(lambda: "quorate replicas rebuild n2" in terminal("status").out)

        assert "Rebuilt group default on n2" in done(terminal, "replicas rebuild n2")
        assert "nothing was rebuilt" in done(terminal, "replicas rebuild n2")
        done(terminal, "--group _access replicas rebuild n2 --from n1")

        cluster.call("n2", "fault_state", "default")
        assert 1 == terminal("replicas", "check").code
        cluster.kill("n3")
        wait_until(lambda: cluster.leader() is None)
        assert 2 == terminal("replicas", "rebuild", "n2", "--from", "n9").code
        assert "Rebuilt group default on n2" in terminal("replicas", "rebuild", "n2", "--from", "n1").out
    finally:
        terminal.clean_up()
