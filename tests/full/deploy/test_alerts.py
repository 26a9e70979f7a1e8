"""The alert rules are tested with Prometheus's own tools, and use only metrics that nodes export."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

ALERTS = ROOT / "deploy" / "alerts.yaml"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: apt-get install prometheus")
def test_each_alert_fires_when_it_should_and_not_before(tmp_path: Path) -> None:
    tests = tmp_path / "tests.yaml"
    tests.write_text(Path(__file__).with_name("alerts_test.yaml").read_text().replace("RULES", str(ALERTS)))
    done = subprocess.run(["promtool", "test", "rules", str(tests)], capture_output=True, text=True, timeout=200)

    assert 0 == done.returncode, done.stdout + done.stderr
