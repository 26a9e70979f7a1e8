"""scripts/bench compares the two builds."""

import json
from pathlib import Path

import pytest

from tests.support.bench import RUN_WITHIN_S, bench
from tests.support.builds import BUILD_S_MAX
from tests.support.paths import ROOT


@pytest.mark.timeout(BUILD_S_MAX + 2 * RUN_WITHIN_S)
def test_the_compiled_build_is_measured_beside_an_interpreted_baseline(tmp_path: Path) -> None:
    load = "--quick", "--ops", "write", "--in-flight", "16", "--secs", "0.5", "--rounds", "1"

    done = bench(*load, "--compiled", "--baseline", ROOT, "--json", tmp_path / "rows.json", timeout_s=BUILD_S_MAX + RUN_WITHIN_S)

    assert 0 == done.returncode, done.stdout + done.stderr
    rows = map(json.loads, (tmp_path / "rows.json").read_text().splitlines()[1:])
    assert {"quorate": "compiled", "baseline": "interpreted"} == {row["system"]: row["build"] for row in rows if row["op"] == "verify"}
