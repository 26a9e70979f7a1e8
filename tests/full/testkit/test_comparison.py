"""`quorate compare` on real nodes: they are driven, killed and measured, and none is left behind."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Timer
from typing import Any

import pytest

from quorate.cluster.local import LocalCluster
from quorate.errors import Unavailable
from quorate.testkit.comparison import live
from quorate.testkit.databases.servers import PostgreSQL
from tests.support.paths import ROOT

RUN_WITHIN_S = 540.0
ONCE = ("--rounds", "1", "--trials", "1", "--seconds", "2")
"""An engine that finishes nothing in that time is left out, so it is longer than a pause of a busy disk."""
SLOW_IMPORT_S = 6
"""How long a node on an overloaded machine may need to import its HTTP libraries."""


def compared(folder: Path, *words: str) -> dict[str, Any]:
    """The rows that the command measured. It leaves nothing else behind."""
    figures = folder / "figures.json"
    command = [sys.executable, "-m", "quorate.cli.main", *words, "--json", str(figures)]
    environment = {"TMPDIR": str(folder), "PATH": "/usr/bin:/bin", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_WITHIN_S, env=environment)
    assert 0 == done.returncode, done.stderr + done.stdout
    assert [figures] == list(folder.iterdir())
    rows: dict[str, Any] = json.loads(figures.read_text())["rows"]
    return rows


def test_live_nodes_are_measured_in_turns_and_end_with_the_command(tmp_path: Path) -> None:
    words = ["compare", "--live-only", "--engines", "raft,zab", *ONCE]
    rows = compared(tmp_path, *words)

    for in_flight in (1, 16, 64, 256):
        assert rows[f"live.rate.{in_flight}"]["engines"]["raft"]["median"] > 0
        assert rows[f"live.p99.{in_flight}"]["engines"]["zab"]["median"] >= rows[f"live.p50.{in_flight}"]["engines"]["zab"]["median"]
    # Heartbeats add to each figure, more so on a slow machine. Only the cost of a 100-byte write on a majority is a safe bound.
    for cost, least in (("fsyncs", 2), ("messages", 2), ("bytes", 100), ("log", 2 * 100)):
        assert least <= rows[f"live.{cost}.1"]["engines"]["raft"]["median"]
    for shared in ("fsyncs", "messages"):
        assert rows[f"live.{shared}.256"]["engines"]["raft"]["median"] < rows[f"live.{shared}.1"]["engines"]["raft"]["median"]
    assert ["zab"] == list(rows["live.ratio.64"]["engines"])
    assert {"raft", "zab"} == set(rows["live.gap"]["engines"])


def test_live_nodes_are_measured_under_the_workload_of_a_service(tmp_path: Path) -> None:
    words = ["compare", "--live-only", "--workload", "keys", "--engines", "raft", *ONCE]
    rows = compared(tmp_path, *words)

    assert all(row.startswith("workload.") for row in rows)
    for in_flight in (1, 16, 64, 256):
        assert rows[f"workload.rate.{in_flight}"]["engines"]["raft"]["median"] > 0
    assert rows["workload.gap"]["engines"]["raft"]["median"] > 0


def test_a_node_that_is_slow_to_serve_its_metrics_is_awaited_and_a_silent_one_is_named(tmp_path, monkeypatch):
    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.signal("n1", signal.SIGSTOP)
        with monkeypatch.context() as patch, pytest.raises(Unavailable, match="cannot read the metrics of n1: timed out"):
            patch.setattr(live, "HTTP_S", 0.1)
            live.counters(cluster)

        Timer(SLOW_IMPORT_S, cluster.signal, ("n1", signal.SIGCONT)).start()
        assert live.counters(cluster)["fsyncs"] > 0


@pytest.mark.skipif(PostgreSQL.program("postgres") is None, reason="postgres is not installed: apt-get install postgresql")
@pytest.mark.timeout(600)
def test_every_mode_makes_the_same_transfer_and_money_is_lost_only_without_a_transaction() -> None:
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # the database server runs as another user
        rows = compared(Path(folder), "compare", "--transactions", "--rounds", "1", "--trials", "1", "--seconds", "0.5")

    kinds = {"xa", "3pc", "tcc", "saga", "at", "outbox", "messages"}
    assert {"none", *kinds} == set(rows["transfer.rate.16"]["engines"])
    assert kinds <= set(rows["crash.ms"]["engines"])
    assert set(rows.get("crash.never", {"engines": {}})["engines"]) <= {"none"}
    assert rows["transfer.locked"]["engines"]["xa"]["median"] > 0
