"""The dashboard and `quorate status` where, as in containers, the advertised client addresses lead nowhere or to the wrong node."""

import asyncio
import re
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest

from quorate.cluster.dashboard import members, service
from quorate.cluster.overview import polling
from quorate.cluster.overview.polling import view_endpoints
from tests.support.cluster.node.single_node import alone, running
from tests.support.ports import reserved_address, reserved_port
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S, until

HOSTS = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}


@pytest.fixture(autouse=True)
def patient_and_uncached(monkeypatch):
    for module, name in ((polling, "STATUS_TIMEOUT_S"), (members, "STATUS_TIMEOUT_S"), (members, "CALL_TIMEOUT_S")):
        monkeypatch.setattr(module, name, PATIENCE_S)
    monkeypatch.setattr(service, "CACHE_S", -1)


@asynccontextmanager
async def containers(path, *, only_routes=False):
    """Yields the nodes and the endpoints that work. With `only_routes`, the advertised peer addresses are useless too."""
    peers, clients = ({name: f"{host}:{reserved_port()}" for name, host in HOSTS.items()} for _ in range(2))
    useless = {"n1": clients["n2"], "n2": reserved_address(), "n3": reserved_address()}
    listed = {
        name: {"number": int(name[1]), "peer": reserved_address() if only_routes else peers[name], "client": useless[name]}
        for name in HOSTS
    }

    def config(name):
        (path / name).mkdir()
        peer, client = {"listen": peers[name], "advertise": listed[name]["peer"]}, {"listen": clients[name], "advertise": useless[name]}
        routes = {other: peers[other] for other in HOSTS if other != name}
        timing = {"election_timeout_ms": 400, "heartbeat_ms": 40, "lease_ms": 80}
        return alone(path / name, node=name, members=listed, peer=peer, client=client, routes=routes, timing=timing)

    async with AsyncExitStack() as stack:
        started = await asyncio.gather(*(stack.enter_async_context(running(config(name))) for name in HOSTS))
        nodes = {each.node.name: each.node for each in started}
        await until(lambda: all("_transactions" in node.groups and node.is_serving for node in nodes.values()))
        yield nodes, clients


async def page(node, path="/"):
    async with aiohttp.request("GET", f"http://{node.ports.http_address}{path}") as response:
        assert 200 == response.status, path
        return await response.text()


async def answering_on_page(node):
    rows = re.findall(r'<th scope="row">(n\d|\?)</th>.*?data-name="Release">([^<]*)', await page(node), re.DOTALL)
    return [(name, bool(release)) for name, release in rows]


async def problems(*endpoints):
    return [
        (node.name, "relayed" if node.is_relayed else node.problem) for node in (await asyncio.to_thread(view_endpoints, endpoints)).nodes
    ]


@pytest.mark.parametrize("only_routes", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_every_page_works_and_shows_each_node_once(tmp_path, only_routes):
    async with containers(tmp_path, only_routes=only_routes) as (nodes, clients):
        assert [("n1", True), ("n2", True), ("n3", True)] == await answering_on_page(nodes["n3"])
        assert "No recent history" not in await page(nodes["n3"])
        for path in ("/", "/dashboard/groups", "/dashboard/keys", "/dashboard/locks"):
            assert [] == re.findall(r'(?:href|action|src)="(?:\w+:)?//[^"]*', await page(nodes["n3"], path))
        async with aiohttp.request("POST", f"http://{nodes['n3'].ports.http_address}/transactions", json={}) as begun:
            assert (await begun.json())["gid"] in await page(nodes["n1"], "/transactions")
        assert [("n1", ""), ("n2", ""), ("n3", "")] == await problems(*clients.values())
        assert [("n1", "relayed"), ("n2", ""), ("n3", "relayed")] == await problems(clients["n2"])

        nodes["n1"].stop()
        await until(lambda: not nodes["n3"].peers.is_up("n1"))

        assert [("n1", False), ("n2", True), ("n3", True)] == await answering_on_page(nodes["n3"])
        assert [("n1", polling.WRONG_NODE if only_routes else "down"), ("n2", ""), ("n3", "")] == await problems(*clients.values())


@pytest.mark.full
async def test_with_access_control_a_tunnel_serves_the_overview_only_to_operators(tmp_path, monkeypatch):
    monkeypatch.setattr(members, "probe", None)  # The client address is out of reach.
    async with secured(tmp_path) as n1:
        status, text = await n1.http(n1.credentials("ada"), "/")

        assert (200, True, False) == (status, "<b>raft</b> engine" in text, "No recent history" in text)
        assert 403 == (await n1.http(await n1.add("reader", may("read")), "/"))[0]
