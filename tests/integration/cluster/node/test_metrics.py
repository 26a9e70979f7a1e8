"""The Prometheus metrics of a node, and their reference page."""

import dataclasses
import re
from pathlib import Path

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from quorate import connect
from quorate.cluster.etcd import api as etcd
from quorate.cluster.http.samples import Distribution
from quorate.cluster.kv.keyvalue_rpc import GAUGES
from quorate.cluster.node.monitoring.metrics import METRICS, PREFIX, group_readings, log_readings, samples
from quorate.cluster.storage.commit import Counters
from quorate.protocols.core import Progress
from quorate.transactions.node.broker import service as topics
from quorate.transactions.node.coordinator import unfinished as transactions
from quorate.transactions.node.coordinator.sagas import summary as sagas
from tests.support.cluster.node.single_node import alone, running
from tests.support.cluster.node.world import World
from tests.support.paths import ROOT

PAGE = ROOT / "docs/reference/metrics.md"
OF_PEERS = {"peer_up", "peer_reachable", "peer_messages_dropped", "match_index", "certificate_expiry_timestamp_seconds"}
"""Metrics that exist only with peers or with TLS."""


def written(name: str) -> str:
    """Returns the form that appears in a scrape."""
    return f"{PREFIX}{name}_total" if METRICS[name][0] == "counter" else PREFIX + name


def test_the_page_lists_every_metric() -> None:
    page = PAGE.read_text("utf-8")

    of_services = [(name, "gauge", text) for name, text in (GAUGES | etcd.GAUGES).items()]
    of_services.append((f"{etcd.CALLS}_total", "counter", etcd.CALLS_HELP))
    of_services += [(name, "gauge", text) for name, text in (transactions.GAUGES | sagas.GAUGES).items()]
    decisions = (f"{transactions.DECISIONS}_total", "counter", transactions.DECISIONS_HELP)
    of_topics = [(name, "gauge", text) for name, text in topics.GAUGES.items()]
    published = (f"{topics.PUBLISHED}_total", "counter", topics.PUBLISHED_HELP)
    of_nodes = [(written(name), kind, text) for name, (kind, text) in METRICS.items()]
    assert [*of_nodes, *of_services, decisions, *of_topics, published] == re.findall(
        r"^\| `(\w+)` \| (counter|gauge|histogram) \| (.*) \|$", page, re.MULTILINE
    )
    assert all(
        name in {*map(written, METRICS), *GAUGES, *(f"{PREFIX}{name}_bucket" for name in METRICS if METRICS[name][0] == "histogram")}
        for name in re.findall(r"quorate_\w+(?=[\[) ])", page)
    )


def test_every_log_statistic_is_exported_with_the_correct_metric_type() -> None:
    """A value that can decrease must be a gauge. Prometheus treats a decreasing counter as a restart, which corrupts its rates."""
    counters = Counters(sync_ns_last=5, sync_ns_sum=7, queued_bytes=10, taken_bytes=4)
    values = {name.removeprefix(f"{PREFIX}log_"): (kind, value) for name, kind, _, _, value in samples(log_readings(counters))}

    assert [("gauge", 5e-9), ("counter", 7e-9), ("gauge", 6)] == [
        values[name] for name in ("last_sync_seconds", "sync_seconds", "queue_bytes")
    ]
    for field in {each.name for each in dataclasses.fields(Counters)} - {"sync_counts"}:
        assert list(log_readings(Counters())) != list(log_readings(Counters(**{field: 1}))), field


async def test_every_metric_has_help_text_one_type_and_one_label_set(tmp_path: Path) -> None:
    world = await World(tmp_path).begin()
    world.core.progress = {"n1": Progress(3, "replicate"), "n2": Progress(2, "probe")}
    seen: dict[str, tuple[str, tuple[str, ...]]] = {}
    for name, kind, text, labels, value in samples([*group_readings(world.replica), *log_readings(Counters())]):
        assert text and kind in ("counter", "gauge", "histogram"), name
        assert isinstance(value, int | float | Distribution), name
        assert seen.setdefault(name, (kind, tuple(labels))) == (kind, tuple(labels)), name


async def test_a_node_exports_all_metrics_in_base_units(tmp_path: Path) -> None:
    async with running(alone(tmp_path)) as n1, connect(n1.node.config.client_address) as client:
        await client.put("x", "1")
        await client.lease(ttl=30)
        async with client.watch("x"), aiohttp.request("GET", f"http://{n1.node.status()['http_address']}/metrics") as answer:
            text = await answer.text()
    values = {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.labels.get("group", "default") == "default"
    }

    for name, (kind, _) in METRICS.items():
        assert (name in OF_PEERS) != (f"{written(name)}{'_count' if kind == 'histogram' else ''}" in values), name
    assert [1, 1, 1, 1, 1] == [values[PREFIX + name] for name in ("has_leader", "keys", "leases", "watches", "sessions")]
    assert 'quorate_requests_total{kind="write"} 3.0' in text  # the session, the put and the lease
    assert 0 < values["quorate_disk_free_bytes"]
    assert values["quorate_log_syncs_total"] == values["quorate_log_sync_duration_seconds_count"]
    assert 0 < values["quorate_log_sync_seconds_total"]
