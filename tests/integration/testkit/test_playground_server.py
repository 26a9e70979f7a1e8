"""The playground's server runs scripts for its own page, and refuses everything else."""

import json

import aiohttp
import pytest

from quorate.cluster.dashboard.layout import HEADERS
from quorate.testkit.playground.replay import replay
from quorate.testkit.playground.script import fresh
from quorate.testkit.playground.server import BODY_BYTES_MAX, serving

MARKUP = "</script><img/src=x>"


@pytest.fixture
async def client():
    async with serving(replay(fresh(["raft"])), 0) as url, aiohttp.ClientSession(url) as session:
        assert url.startswith("http://127.0.0.1:")
        yield session


def script(*commands):
    return {"variants": ["raft"], "steps": [{"commands": [command]} for command in ("cluster 3", *commands)]}


async def roles(client, *commands):
    async with client.post("/run", json={"script": script(*commands), "known_count": len(commands)}) as response:
        if not response.ok:
            return await response.text()
        [step] = (await response.json())["steps"]
    return [node["role"] for node in step["frames"][0]["nodes"]]


async def test_each_request_gets_the_result_of_its_own_script_whatever_came_before(client):
    assert ["leader", "follower", "follower"] == await roles(client, "elect n1")
    assert ["leader", "down", "follower"] == await roles(client, "elect n1", "kill n2")
    assert ["follower", "follower", "leader"] == await roles(client, "elect n3")
    assert "unexpected argument" in await roles(client, "elect n3", "isolate n1 n2")
    assert ["follower", "follower", "leader"] == await roles(client, "elect n3", "run 300")


async def test_an_export_keeps_a_value_as_text_and_may_connect_nowhere(client):
    async with client.post("/export", json={"script": script("elect n1", f"propose n1 {MARKUP}")}) as response:
        page = await response.text()

    data = json.loads(page.partition('id="data">')[2].partition("</script>")[0])
    assert MARKUP == data["recording"]["steps"][-1]["frames"][0]["writes"][0]["value"]
    assert "default-src &#39;none&#39;" in page
    assert ("connect-src" in page, "fetch(" in page, "<img" in page) == (False, False, False)


JSON = {"Content-Type": "application/json"}
NEW = b'{"variants": ["raft"]}'
REFUSED = {
    "another host name": ("GET", "/", {"Host": "rebound.example"}, None, 403, "unknown host"),
    "another site": ("POST", "/new", {**JSON, "Origin": "https://site.example"}, NEW, 403, "not allowed"),
    "a form": ("POST", "/new", {"Content-Type": "text/plain"}, NEW, 415, "must be JSON"),
    "a path": ("GET", "/scenarios/election.txt", {}, None, 404, "Not Found"),
    "a path as a lesson": ("POST", "/lesson", JSON, b'{"name": "../scenarios/election"}', 400, "unknown lesson"),
    "no JSON": ("POST", "/run", JSON, b"{", 400, "invalid request: body"),
    "a wrong type": ("POST", "/run", JSON, b'{"script": {"variants": ["raft"], "steps": [3]}}', 400, "script.steps.0"),
    "too many nodes": ("POST", "/new", JSON, b'{"variants": ["raft"], "node_count": 1000}', 400, "node_count"),
    "a file without an engine": ("POST", "/open", JSON, b'{"name": "a.txt", "text": "cluster 3"}', 400, "such as `engines raft`"),
    "a large body": ("POST", "/open", JSON, b" " * (BODY_BYTES_MAX + 1), 413, "size"),
}


@pytest.mark.filterwarnings("ignore:Sending a large body")
@pytest.mark.parametrize("case", REFUSED)
async def test_a_foreign_or_invalid_request_is_refused_with_the_dashboards_headers(client, case):
    method, path, headers, body, status, reason = REFUSED[case]

    async with client.request(method, path, headers=headers, data=body) as response:
        assert (status, "text/plain") == (response.status, response.content_type)
        assert reason in await response.text()
        assert HEADERS == {name: response.headers[name] for name in HEADERS}
