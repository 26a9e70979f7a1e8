"""A short run of scripts/soak uses every feature under faults, and reports the resources of every process."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.databases import postgresql
from tests.support.paths import ROOT

__all__ = ["postgresql"]


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("postgresql")
def test_a_round_passes_and_is_recorded(tmp_path: Path) -> None:
    command = [ROOT / "scripts/soak", "--minutes", "0.01", "--round-seconds", "20", "--out", tmp_path / "soak"]
    done = subprocess.run(command, capture_output=True, text=True)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert "judged only in a run of at least 60 minutes" in done.stdout
    row = json.loads((tmp_path / "soak/rounds.jsonl").read_text())
    assert row["faults"]
    assert all(row["operations"][name] for name in ("keys", "etcd", "locks", "xa", "at", "outbox", "sync_lock"))
    assert all(row["operations"][name] for name in ("durable_commit", "durable_cancel", "worker_restart", "wake_sleeper1"))
    assert all(row["usage"][process]["tasks"] for process in ("application", "nodes"))
    assert all(row["usage"][process]["heap_mib"] for process in ("application", "n1", "n2", "n3"))
