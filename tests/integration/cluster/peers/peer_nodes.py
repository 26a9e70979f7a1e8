"""The peer connections of a node without the rest of it, on loopback sockets."""

import asyncio

import msgpack

from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.peers.peers import GroupTransport, PeerNetwork
from quorate.protocols.core import Configuration, Message, NodeId, Transport
from tests.support.ports import reserved_address

GROUP = "default"


class Node:
    """A node that consists only of its peer connections."""

    def __init__(self, name: NodeId, *, cluster: str = "demo", link_queue_max: int = 1 << 20) -> None:
        self.configuration = Configuration()
        self.identity = PeerIdentity(cluster, name, f"disk-{name}", 1, reserved_address(), lambda: self.configuration, engine="raft")
        self.network = PeerNetwork(self.identity, self._on_message, self._on_lost, link_queue_max=link_queue_max)
        self.transport: Transport = GroupTransport(self.network, GROUP)
        self.got: list[Message] = []
        self.lost: list[NodeId] = []

    def _on_message(self, group: str, sender: NodeId, message: Message) -> None:
        self.got.append(message)

    def _on_lost(self, peer: NodeId) -> None:
        self.lost.append(peer)

    async def listen(self, address: str = "") -> Node:
        await self.network.listen(address or reserved_address())
        self.identity.address = f"127.0.0.1:{self.network.port}"
        return self

    @property
    def address(self) -> str:
        return self.identity.address

    def is_up(self, peer: NodeId) -> bool:
        return peer in self.network.links and self.network.links[peer].is_up


async def dialled(node: Node, *frames: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = node.address.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, int(port))
    for frame in frames:
        writer.write(msgpack.packb(frame))
    return reader, writer


def hello(source: NodeId, to: Node, **changes: object) -> list[object]:
    fields: dict[str, object] = {
        "protocol": PROTOCOL_VERSION,
        "cluster": "demo",
        "source": source,
        "destination": to.identity.node,
        "incarnation": 1,
        "storage": f"disk-{source}",
        "claim": [],
        "address": reserved_address(),
        "engine": "raft",
        "group_claims": {},
    }
    return [0, 0, "hello", list((fields | changes).values())]
