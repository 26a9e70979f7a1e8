"""Peer messages to the groups that a node hosts."""

import asyncio
import zlib
from pathlib import Path

import msgpack

from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.wire.codec import encode
from quorate.protocols.raft.messages import Append
from tests.support.cluster.node.single_node import alone, running
from tests.support.ports import reserved_address


async def test_an_invalid_peer_message_closes_only_its_connection(tmp_path: Path) -> None:
    config = alone(tmp_path)
    async with running(config) as n1:
        replica = n1.node.replica("default")
        rival = encode(Append(replica.core.status.term, 0, 0, 0, 1, b""))
        hello = [PROTOCOL_VERSION, "one", "n9", "n1", 1, "disk9", [], reserved_address(), "raft", {}]
        host, _, port = config.peer.listen.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(msgpack.packb([0, 0, "hello", hello]) + msgpack.packb([2, "m", ["default", zlib.crc32(rival), rival]]))
        await reader.read()

        assert (200, {"ready": True, "detail": ""}) == await n1.get("/ready")
        assert "leader" == replica.core.status.role
