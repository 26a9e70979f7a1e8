"""Runs a one-node cluster in the event loop of the test."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp

from quorate.cluster.config.loading import load
from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.local.ports import free_ports
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.node.services import settings_of_services
from tests.support.waiting import PATIENCE_S, until


def alone(path: Path, **settings: object) -> NodeConfig:
    peer, client = (f"127.0.0.1:{port}" for port in free_ports(2, path))
    member = {"number": 1, "peer": peer, "client": client}
    fixed = {"cluster": "one", "node": "n1", "data": str(path / "data"), "peer": {"listen": peer}, "client": {"listen": client}}
    small = {"log": {"segment_mib": 1}, "timing": {"election_timeout_ms": 100, "heartbeat_ms": 10, "lease_ms": 20}}
    return load(None, {**fixed, "members": {"n1": member}, **small, **settings}, settings_of_services() if "services" in settings else None)


class Running:
    """A node that runs, and a caller of its HTTP port."""

    def __init__(self, node: Node, session: aiohttp.ClientSession) -> None:
        self.node = node
        self._session = session

    async def get(self, path: str) -> tuple[int, dict[str, object]]:
        async with self._session.get(f"http://{self.node.status()['http_address']}{path}") as answer:
            return answer.status, await answer.json()


@asynccontextmanager
async def running(config: NodeConfig) -> AsyncIterator[Running]:
    node = Node(config, Environment(on_hosting=lambda: None, is_first_start=True))
    life = asyncio.create_task(node.run())
    try:
        await until(lambda: life.done() or (node.groups and node.ready()[0]), "the node is ready")
        assert not life.done(), life.exception()
        async with aiohttp.ClientSession() as session:
            yield Running(node, session)
    finally:
        node.stop()
        await asyncio.wait_for(life, PATIENCE_S)
