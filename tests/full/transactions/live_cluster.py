"""A cluster of real processes for tests of transactions, and a client of its HTTP ports."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from tests.full.transactions.web_service import WebService
from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.waiting import until


class World(NamedTuple):
    cluster: LocalCluster
    port: int
    """Where the nodes expect the service."""
    nodes: list[str]
    """HTTP addresses; the first one leads the coordinator."""


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    [port] = free_ports(1, tmp_path)
    settings = {"services": {"transactions": {"services": {"stock": f"http://127.0.0.1:{port}"}, "hosts": ["cluster.example"]}}}
    with running_cluster(tmp_path / "cluster", settings=settings | STEADY) as cluster:
        yield World(cluster, port, asyncio.run(http_addresses(cluster.endpoints)))


async def http_addresses(endpoints: str) -> list[str]:
    """Returns the HTTP addresses, starting with that of the coordinator's leader."""
    async with connect(endpoints, group="_transactions") as client:
        leader = (await client.status()).node
        addresses = {member.name: (await client.status(member.name)).http_address for member in await client.members()}
    return [addresses.pop(leader), *addresses.values()]


class HttpResponse(NamedTuple):
    status: int
    body: dict[str, object]


class Node:
    """The HTTP port of a node, as curl uses it."""

    def __init__(self, session: aiohttp.ClientSession, address: str) -> None:
        self._session = session
        self.address = address

    async def post(self, path: str, body: object = None, **headers: str) -> HttpResponse:
        async with self._session.post(f"http://{self.address}{path}", json=body or {}, headers=headers) as answer:
            return HttpResponse(answer.status, await answer.json())

    async def get(self, path: str) -> HttpResponse:
        async with self._session.get(f"http://{self.address}{path}") as answer:
            return HttpResponse(answer.status, await answer.json())

    async def page(self) -> str:
        async with self._session.get(f"http://{self.address}/transactions", headers={"Accept": "text/html"}) as answer:
            assert answer.content_type == "text/html"
            return await answer.text()

    async def begin(self, timeout: float = 30) -> str:
        status, body = await self.post("/transactions", {"timeout": timeout})
        assert status == 201, body
        return str(body["gid"])

    async def until(self, path: str, is_it: Callable[[dict[str, object]], object]) -> dict[str, object]:
        """Polls until the node's response meets the condition, and returns it."""

        async def wanted_answer() -> dict[str, object] | None:
            _, reported = await self.get(path)
            return reported if is_it(reported) else None

        return await until(wanted_answer, f"the wanted answer to GET {path}")

    async def reported(self, gid: str, is_it: Callable[[dict[str, object]], object]) -> dict[str, object]:
        return await self.until(f"/transactions/{gid}", is_it)

    async def finished(self, gid: str) -> dict[str, object]:
        """Waits until every branch has applied the decision."""
        return await self.reported(gid, lambda reported: reported.get("finished"))


@pytest.fixture
async def nodes(world: World) -> AsyncIterator[list[Node]]:
    async with aiohttp.ClientSession() as session:
        yield [Node(session, address) for address in world.nodes]


@pytest.fixture
async def stock(world: World) -> AsyncIterator[WebService]:
    service = WebService()
    async with service.listen(world.port):
        yield service
