"""The dashboard in Grafana's own model of dashboards, and its queries in a Prometheus that scrapes a cluster."""

import json
import math
import re
import shutil
from collections.abc import Iterator
from contextlib import aclosing, suppress
from pathlib import Path
from string import Template

import httpx
import pytest
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from quorate.transactions import Coordinator
from tests.support.documentation.pages import page
from tests.support.documentation.tours import Tour
from tests.support.programs import serving
from tests.support.waiting import until

DASHBOARD = json.loads(page("deploy/grafana.json"))
TARGETS = [(panel["title"], target) for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]


def fields(value: object, path: str = "") -> set[tuple[str, object]]:
    if isinstance(value, list):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        return {field for name, inner in value.items() for field in fields(inner, f"{path}/{name}")}
    return {(path, value)}


def test_every_dashboard_field_is_in_the_grafana_model() -> None:
    """The model drops unknown fields."""
    register_default_plugins()
    read = json.loads(JSONEncoder().encode(Dashboard.from_json(DASHBOARD)))

    assert set() == {(path, value) for path, value in fields(DASHBOARD) - fields(read) if path != "/schemaVersion"}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.secure()
        cluster.start()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def prometheus(cluster: LocalCluster, tmp_path: Path) -> Iterator[httpx.Client]:
    """A Prometheus with the job that docs/operations/deployment.md describes."""
    job = {
        "job_name": "quorate",
        "scrape_interval": "2s",
        "scheme": "https",
        "tls_config": {"ca_file": str(cluster.credentials.authority)},
        "static_configs": [{"targets": [cluster.http_address(name) for name in cluster.names]}],
    }
    (tmp_path / "prometheus.yaml").write_text(json.dumps({"scrape_configs": [job]}))
    [port] = free_ports(1, tmp_path)
    options = {"config.file": "prometheus.yaml", "storage.tsdb.path": "series", "web.listen-address": f"127.0.0.1:{port}"}
    with (
        serving("prometheus", options, tmp_path),
        httpx.Client(base_url=f"http://127.0.0.1:{port}/api/v1", timeout=60, trust_env=False) as client,
    ):
        yield client


def ask(prometheus: httpx.Client, path: str, parameters: dict[str, str]) -> dict | list:
    answer = prometheus.get(path, params=parameters)
    if not answer.is_success:
        pytest.fail(f"{parameters}: {answer.text}")
    return answer.json()["data"]


def scraped_count(prometheus: httpx.Client) -> int:
    with suppress(httpx.ConnectError):
        if (answer := prometheus.get("query", params={"query": "quorate_up"})).is_success:
            return len(answer.json()["data"]["result"])
    return 0


def chosen_variables(prometheus: httpx.Client) -> dict[str, str]:
    """Returns the variables of a newly opened dashboard: the saved value of each, or else its first value."""
    chosen = {"__rate_interval": "5m"}
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", Template(variable["query"]).substitute(chosen)).groups()
            values = ask(prometheus, f"label/{label}/values", {"match[]": selector})
            assert values, variable["query"]
            chosen[variable["name"]] = variable.get("current", {}).get("value", values[0])
            assert chosen[variable["name"]] in values
    return chosen


def has_data(prometheus: httpx.Client, target: dict, variables: dict[str, str]) -> bool:
    """Whether a query returns numbers with the labels that the legend names. A constant that stands in for missing series
    does not count."""
    query = Template(target["expr"]).substitute(variables).removesuffix(" or vector(0)")
    series = ask(prometheus, "query", {"query": query})["result"]
    labels = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
    return bool(series) and all(math.isfinite(float(each["value"][1])) and labels <= set(each["metric"]) for each in series)


async def write_consume_and_back_up(cluster: LocalCluster, folder: Path) -> None:
    async with connect(cluster.endpoints, credentials=cluster.credentials) as client, Coordinator(client, service="shop") as coordinator:
        await client.put("greeting", "hello")
        await coordinator.send("orders", 7)
        async with aclosing(coordinator.messages("orders", group="billing")) as messages:
            await (await anext(messages)).ack()
    Tour(folder).run("quorate backup backup", codes=[0])


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is not installed: apt-get install prometheus")
async def test_every_variable_and_every_panel_has_data(cluster: LocalCluster, prometheus: httpx.Client, tmp_path: Path) -> None:
    # The quantile of syncs is a number only if there was a sync between two scrapes.
    await until(lambda: scraped_count(prometheus) == len(cluster.names), "all nodes are scraped", blocking=True)
    await write_consume_and_back_up(cluster, tmp_path)
    variables = chosen_variables(prometheus)
    empty = list(TARGETS)

    def all_have_data() -> bool:
        empty[:] = [(title, target) for title, target in empty if not has_data(prometheus, target, variables)]
        return not empty

    with suppress(AssertionError):  # the one below names the panels
        await until(all_have_data, "all panels have data", blocking=True)

    assert [] == [title for title, _ in empty]
