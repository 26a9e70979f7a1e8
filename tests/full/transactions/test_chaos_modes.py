"""Three-phase commit and TCC under jitter, drops, reordering and kills, on each of three engines."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorate.testkit.chaos import record
from quorate.testkit.checkers.verdict import Validity
from tests.support.databases import PostgreSQL
from tests.support.runs import require_passed

SCENARIO = Path(__file__).with_name("network-and-kills.yaml")


@pytest.mark.exhaustive(keep=2)
@pytest.mark.timeout(600)
@pytest.mark.skipif(PostgreSQL.program("postgres") is None, reason="postgres is not installed: apt-get install postgresql")
@pytest.mark.parametrize("consensus", ["raft", "zab", "multipaxos"])
@pytest.mark.parametrize("mode", ["3pc", "tcc"])
def test_transfers_stay_atomic_under_network_faults_and_kills(tmp_path: Path, mode: str, consensus: str) -> None:
    words = ["chaos", "run", SCENARIO, "--workload", f"transactions-{mode}", "--engine", consensus, "--seed", "1", "--out", tmp_path]
    subprocess.run([sys.executable, "-m", "quorate.cli.main", *words])
    made = record.read(tmp_path / "run.json")

    require_passed(made.verdict, made.reasons)
    assert {"bank": Validity.VALID, "transactions": Validity.VALID} == {check.model: check.answer for check in made.checks}
    assert (consensus, mode) == (made.engine, made.checks[-1].facts["mode"])
