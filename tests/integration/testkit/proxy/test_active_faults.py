"""A real node reports its own faults and those of a real proxy to `quorate status` and the dashboard."""

import asyncio
import re
import socket

import aiohttp
import pytest

from quorate.cli.cluster import overview
from quorate.cluster.client import probe
from quorate.cluster.client.faults import CUT, IMPAIRED, LINK, FaultPeriod, LinkFault
from quorate.cluster.dashboard import members
from quorate.cluster.overview import polling
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.node_faults import active_faults
from quorate.testkit.node_faults.active_faults import link_faults, query_proxy
from tests.integration.testkit.proxy.proxied import api, timing  # noqa: F401
from tests.support.cluster.node.single_node import alone, running
from tests.support.ports import reserved_address
from tests.support.waiting import PATIENCE_S

# ruff: noqa: F811
ALL = " on all links between nodes"
WORDS = {
    "isolate n2": "cut on the links between n2 and the other nodes",
    "partition n1 / n3": "cut on n1>n3, n3>n1",
    "flapping 1s --link n2>n1": "cut intermittently on n2>n1",
    "delay 5ms --link client>n1": "delay 5 ms on client>n1",
    "jitter 50ms±30ms + reorder 5% 20ms": "delay 50 ms ± 30 ms, reorder 5% by up to 20 ms" + ALL,
    "jitter 5ms±3ms --dist pareto": "delay 5 ms with 3 ms of pareto jitter" + ALL,
    "drop 10% --only Append": "drop 10% (only Append)" + ALL,
    "duplicate 1% + corrupt 2% + tear 3%": "duplicate 1%, corrupt 2%, tear 3%" + ALL,
    "bandwidth 1MB/s": "limit the bandwidth to 1MB/s" + ALL,
    "slicer 10B": "slice frames into pieces of 10 bytes" + ALL,
    "slow-close 2s": "close connections 2 s late" + ALL,
    "limit-data 100B": "close connections after 100 bytes" + ALL,
    "reset": "reset connections" + ALL,
    "refuse": "refuse connections" + ALL,
    "black-hole": "black hole" + ALL,
    "half-open": "half-open connections" + ALL,
}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(active_faults, "PROXY_TIMEOUT_S", PATIENCE_S)
    for module, name in ((polling, "STATUS_TIMEOUT_S"), (members, "STATUS_TIMEOUT_S"), (members, "CALL_TIMEOUT_S")):
        monkeypatch.setattr(module, name, PATIENCE_S)


async def test_every_link_fault_is_described_in_words(api, timing):
    async def texts():
        return [fault.text for fault in (await query_proxy(api.control.address)).active]

    for fault, words in WORDS.items():
        await api.put("old", parse(fault).payload())
        assert [words] == await texts()
    await api.put("new", {"links": ["n1>n2"], "cut": True})

    assert [f"{words}; overridden by a newer fault on n1>n2", "cut on n1>n2"] == await texts()


async def test_the_fault_in_force_on_each_direction_of_a_link_is_reported(api, timing):
    await api.put("old", {"links": ["n1>n2,n3", "client>n1"], "delay_ms": 5})
    await api.put("new", {"links": ["n1>n2"], "cut": True}, {"links": ["n2>n1"], "cut": True, "only": ["Append"]})
    await api.put("flap", parse("flapping 1s --link n2>n3").payload())

    for _ in ("cut", "resting"):
        assert {
            LinkFault("n1", "n2", CUT, "cut"),
            LinkFault("n1", "n3", IMPAIRED, "delay 5 ms"),
            LinkFault("n2", "n1", IMPAIRED, "cut (only Append)"),
            LinkFault("n2", "n3", IMPAIRED, "cut intermittently"),
            LinkFault("client", "n1", IMPAIRED, "delay 5 ms"),
        } == set((await query_proxy(api.control.address)).links)
        timing.pass_ms(1_000)


async def test_the_proxy_reports_when_each_fault_began_and_was_renewed_replaced_or_expired(api, timing):
    for fault in ({"cut": True}, {"cut": True}, {"drop": 0.1}):
        await api.put("one", {"links": ["n1>n2"], **fault}, ttl_s=1.5)
        timing.pass_ms(1_000)
    await api.put("other", parse("isolate n2").payload())
    timing.pass_ms(500)
    timing.pass_ms(500)

    assert (
        FaultPeriod(LINK, "cut n1>n2", "cut on n1>n2", 4_000, 2_000),
        FaultPeriod(LINK, "drop n1>n2", "drop 10% on n1>n2", 2_000, 500),
        FaultPeriod(LINK, "cut n2", "cut on the links between n2 and the other nodes", 1_000, None),
    ) == (await query_proxy(api.control.address)).periods


def test_a_partition_of_many_links_is_described_by_its_sides():
    def text(names):
        cut = {"id": "", "ends_in_s": 1, "resting": [], "links": {name: {"cut": True} for name in names}}
        return next(link_faults([cut], [])).text

    there, back = ["a>c", "a>d", "b>c", "b>d"], ["c>a", "d>a", "c>b", "d>b"]

    assert ["cut on the links from a, b to c, d", "cut on the links between a, b and c, d"] == [text(there), text(there + back)]
    assert "cut on a>c, a>d, b>c, b>d, c>a" == text([*there, "c>a"])


async def test_status_and_the_dashboard_name_the_engine_and_the_faults(api, timing, tmp_path, capsys, monkeypatch):
    config = alone(tmp_path, engine="zab", faults={"proxy": api.control.address, "admin": True, "files": True})

    async def status():
        view = await asyncio.to_thread(polling.view_endpoints, [config.client_address])
        capsys.readouterr()
        overview.show(view)
        return re.findall(r"(?m)^(?:Engine|.*[Ff]ault).*", capsys.readouterr().out), overview.as_json(view)

    async with running(config) as n1:
        assert ["Engine: zab.", "No link, disk or clock faults are active."] == (await status())[0]
        await api.put("loss", {"links": ["*"], "drop": 0.1}, ttl_s=90)
        for call in (("fault_clock", 2_000, 0, 0, "skew"), ("fault_disk", {"sync_delay_ms": 1}, 0, "slow")):
            await asyncio.to_thread(probe.call, config.client_address, *call, timeout_s=PATIENCE_S)
        faults = [
            f"Fault loss: drop 10%{ALL} (1 min 30 s left).",
            "Fault skew: the clock of n1 is 2 s ahead (until it is healed).",
            "Fault slow: the disk of n1 delays every fsync by 1 ms (until it is healed).",
        ]
        lines, document = await status()
        async with aiohttp.request("GET", f"http://{n1.node.ports.http_address}/") as response:
            page = await response.text()

        assert faults == lines[2:] == re.findall(r"<span>(Fault [^<]*)", page)
        assert lines[1].endswith(f"`quorate chaos heal --endpoints {config.client_address} --proxy {api.control.address}`.")
        assert "<b>zab</b> engine" in page
        assert {"drop", "clock n1", "disk n1"} == set(re.findall(r"label&#34;:&#34;([^&]*)", page))
        assert ("zab", [90_000, None, None]) == (document["engine"], [each["ends_in_ms"] for each in document["faults"]["active"]])
        assert "check the setting faults.proxy" in (await query_proxy(n1.node.ports.http_address)).problems[0]

        await asyncio.to_thread(probe.call, config.client_address, "fault_heal", True, True, "", timeout_s=PATIENCE_S)
        monkeypatch.setattr(active_faults, "PROXY_TIMEOUT_S", 0.01)
        with socket.create_server(("127.0.0.1", 0)) as hung:
            for address in (reserved_address(), f"127.0.0.1:{hung.getsockname()[1]}"):
                n1.node.fault_proxy = address
                assert [f"Link faults are unknown, because the fault proxy at {address} is not responding."] == (await status())[0][1:]
