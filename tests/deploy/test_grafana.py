"""The dashboard in Grafana's own model of dashboards, and its queries in Prometheus."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from tests.documentation.pages import page

DASHBOARD = json.loads(page("deploy/grafana.json"))


def fields(value: object, path: str = "") -> set[tuple[str, object]]:
    if isinstance(value, list):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        return {field for name, inner in value.items() for field in fields(inner, f"{path}/{name}")}
    return {(path, value)}


def test_grafanas_model_knows_every_field() -> None:
    """It drops what it does not know."""
    register_default_plugins()
    read = json.loads(JSONEncoder().encode(Dashboard.from_json(DASHBOARD)))

    assert set() == {(path, value) for path, value in fields(DASHBOARD) - fields(read) if path != "/schemaVersion"}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: apt-get install prometheus")
def test_prometheus_accepts_every_query(tmp_path: Path) -> None:
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
    rules = [{"record": f"panel{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yaml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    done = subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yaml"], capture_output=True, text=True, timeout=60)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert set(re.findall(r"\$(\w+)", "".join(queries))) <= {variable["name"] for variable in DASHBOARD["templating"]["list"]}
