"""A fault proxy between scripted nodes on loopback sockets, and a client of its HTTP API."""

import asyncio
import json
from collections.abc import AsyncIterator

import aiohttp
import msgpack
import pytest

from quorate.clock import LoopTiming, PreciseTiming
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.peers.peers import GroupTransport, PeerNetwork
from quorate.protocols.core import Configuration, Message, NodeId
from quorate.testkit.proxy.api.control import Control
from quorate.testkit.proxy.fault import Fault, no_fault
from quorate.testkit.proxy.network import ProxyNetwork, Upstream
from tests.support.clocks import VirtualClock
from tests.support.ports import reserved_address
from tests.support.waiting import until

NAMES = ("n1", "n2", "n3")


class Node:
    """A node that consists only of its peer connections."""

    def __init__(self, name: NodeId) -> None:
        self.name = name
        self.party = PeerIdentity("demo", name, f"disk-{name}", 1, reserved_address(), Configuration, engine="raft")
        self.network = PeerNetwork(self.party, self._on_message, lambda peer: self.lost.append(peer))
        self.transport = GroupTransport(self.network, "default")
        self.got: list[tuple[NodeId, Message]] = []
        self.lost: list[NodeId] = []

    def _on_message(self, group: str, sender: NodeId, message: Message) -> None:
        self.got.append((sender, message))

    def is_up(self, peer: NodeId) -> bool:
        return peer in self.network.links and self.network.links[peer].is_up


class World:
    """Three nodes, and a proxy in between."""

    async def begin(self, timing: PreciseTiming | None = None) -> World:
        self.nodes = {name: Node(name) for name in NAMES}
        for node in self.nodes.values():
            await node.network.listen(reserved_address())
        self.client_port = await asyncio.start_server(self._echo, "127.0.0.1", 0)
        client = f"127.0.0.1:{self.client_port.sockets[0].getsockname()[1]}"
        upstreams = {name: Upstream(f"127.0.0.1:{node.network.port}", client) for name, node in self.nodes.items()}
        self.proxy = ProxyNetwork(upstreams, timing or LoopTiming(), seed=1)
        await self.proxy.start()
        for name, node in self.nodes.items():
            node.network.connect({peer: self.proxy.ports[name, peer].address for peer in NAMES if peer != name})
        await until(self.all_up)
        return self

    async def _echo(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            writer.write(data)
        writer.close()

    def all_up(self) -> bool:
        return all(node.is_up(peer) for name, node in self.nodes.items() for peer in NAMES if peer != name)

    async def set(self, source: str, destination: str, fault: Fault) -> None:
        self.proxy.links[source, destination].set(fault, 1, "test")
        await self.proxy.adjust()

    async def open(self, source: str, destination: str) -> None:
        await self.set(source, destination, no_fault(self.proxy.links[source, destination].mode))

    def send(self, source: str, destination: str, message: Message) -> None:
        self.nodes[source].transport.send(destination, message)

    def got(self, node: str) -> list[tuple[NodeId, Message]]:
        return self.nodes[node].got

    async def end(self) -> None:
        for node in self.nodes.values():
            await node.network.close()
        await self.proxy.stop()
        self.client_port.close()


async def dial(address: str, *frames: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    for frame in frames:
        writer.write(msgpack.packb(frame))
    return reader, writer


def hello(source: str, destination: str) -> object:
    return (0, 7, "hello", (PROTOCOL_VERSION, "demo", source, destination, 1, f"disk-{source}", [], reserved_address(), "raft", {}))


class Api:
    """One proxy with its control, and an HTTP client."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.control = Control(world.proxy)

    async def begin(self) -> Api:
        await self.control.listen("127.0.0.1:0")
        self._keeping = asyncio.create_task(self.control.transactions.maintain_ports())
        self.session = aiohttp.ClientSession(f"http://{self.control.address}")
        return self

    async def end(self) -> None:
        await self.session.close()
        self._keeping.cancel()
        await self.control.stop()

    async def ask(self, method: str, path: str, body: object = None) -> tuple[int, object]:
        async with self.session.request(method, path, json=body) as response:
            text = await response.text()
            return response.status, json.loads(text) if text else None

    async def put(self, id: str, *faults: object, ttl_s: float = 60) -> tuple[int, object]:
        return await self.ask("PUT", "/faults", {"id": id, "ttl_s": ttl_s, "seed": 4, "faults": faults})

    async def link(self, name: str) -> dict[str, object]:
        _, body = await self.ask("GET", "/links")
        return next(link for link in body["links"] if link["link"] == name)


@pytest.fixture
def timing() -> VirtualClock:
    """A test that asks for this fixture controls the clock of the proxy; other tests get the real one."""
    return VirtualClock(1_000)


@pytest.fixture
async def api(request: pytest.FixtureRequest) -> AsyncIterator[Api]:
    world = await World().begin(request.getfixturevalue("timing") if "timing" in request.fixturenames else None)
    made = await Api(world).begin()
    yield made
    await made.end()
    await world.end()
