"""The examples of locks on third-party servers, each run against a real server."""

import pytest

from tests.support.databases import Server
from tests.support.documentation.examples import ELSEWHERE, PRINTED, run
from tests.support.documentation.pages import blocks, page
from tests.support.lock_servers import redis_server, zookeeper_server

__all__ = ["redis_server", "zookeeper_server"]


@pytest.mark.parametrize(
    ("place", "fixture"), [("RedisBackend", "redis_server"), pytest.param("ZooKeeperBackend", "zookeeper_server", marks=pytest.mark.full)]
)
async def test_the_example_prints_what_the_page_says(place: str, fixture: str, request: pytest.FixtureRequest) -> None:
    server: Server = request.getfixturevalue(fixture)
    [code] = [block.body for block in blocks(page("docs/guides/lock-backends.md"), "python") if f"{place}(" in block.body]
    assert ELSEWHERE.search(code)
    addressed = code.replace("port=6379", f"port={server.port}").replace(":2181", f":{server.port}")

    assert PRINTED.findall(code) == (await run(addressed, {"__name__": "__main__"})).splitlines()
