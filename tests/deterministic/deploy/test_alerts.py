"""Every alert uses existing metrics and links to a runbook."""

import re

import pytest
import yaml

from tests.support.documentation.pages import page
from tests.support.paths import ROOT

ALERTS = ROOT / "deploy" / "alerts.yaml"
READERS = "deploy/grafana.json", "docs/operations/runbooks.md", "testkit/comparison/live.py", "scripts/benchmarks/quorate_cluster.py"
"""The other files that name the metrics of nodes. They would show zero for a metric that has been renamed."""


@pytest.mark.parametrize("file", ["deploy/alerts.yaml", *READERS])
def test_alerts_and_other_readers_use_only_existing_metrics(file: str) -> None:
    """Other tests compare docs/reference/metrics.md with the nodes."""
    used = {name.removesuffix("_bucket") for name in re.findall(r"quorate_\w+\b(?!\.py)", page(file))}

    assert used
    assert set() == used - set(re.findall(r"quorate_\w+", page("docs/reference/metrics.md")))


def test_each_alert_has_a_runbook_that_names_it() -> None:
    sections = {text.splitlines()[0].lower().replace(" ", "-"): text for text in page("docs/operations/runbooks.md").split("\n### ")}

    for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]:
        assert f"`{rule['alert']}`" in sections[rule["annotations"]["runbook"].removeprefix("docs/operations/runbooks.md#")]
