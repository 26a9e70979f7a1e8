"""The alerts in the program that reads them, and their metrics among those that nodes tell."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.documentation.pages import page
from tests.support.paths import ROOT

ALERTS = ROOT / "deploy" / "alerts.yaml"


@pytest.mark.campaign
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: apt-get install prometheus")
def test_each_alert_comes_when_it_should_and_not_before(tmp_path: Path) -> None:
    tests = tmp_path / "tests.yaml"
    tests.write_text(Path(__file__).with_name("alerts_test.yaml").read_text().replace("RULES", str(ALERTS)))
    done = subprocess.run(["promtool", "test", "rules", str(tests)], capture_output=True, text=True, timeout=200)

    assert 0 == done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("file", ["deploy/alerts.yaml", "deploy/grafana.json", "docs/runbooks.md"])
def test_only_metrics_are_used_that_there_are(file: str) -> None:
    """Other tests compare docs/metrics.md with the nodes."""
    used = {name.removesuffix("_bucket") for name in re.findall(r"quorate_\w+", page(file))}

    assert used
    assert set() == used - set(re.findall(r"quorate_\w+", page("docs/metrics.md")))


def test_each_alert_has_a_runbook_that_names_it() -> None:
    sections = {text.splitlines()[0].lower().replace(" ", "-"): text for text in page("docs/runbooks.md").split("\n### ")}

    for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]:
        assert f"`{rule['alert']}`" in sections[rule["annotations"]["runbook"].removeprefix("docs/runbooks.md#")]
