"""How an outbound peer connection writes its backlog."""

import asyncio

from quorate.cluster.peers.dialing import WRITE_BYTES_MAX, PeerOutbound
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.protocols.core import Configuration


class Recorder(asyncio.Transport):
    written = b""

    def write(self, data: bytes) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, **arguments: object) -> None:
        pass

    set_write_buffer_limits = pause_reading = resume_reading = _ignore


async def test_a_backlog_waits_for_room_and_is_written_in_order_over_several_iterations() -> None:
    stream, transport = PeerOutbound(PeerIdentity("demo", "n1", "disk", 1, "n1:1", Configuration, engine="raft"), "n2", None), Recorder()
    stream.connection_made(transport)
    await asyncio.sleep(0)
    transport.written, sizes = b"", []
    stream.pause_writing()
    frames = [bytes([number]) * (WRITE_BYTES_MAX // 2) for number in range(5)]
    for frame in frames:
        stream.send(frame)
    await asyncio.sleep(0)
    stream.resume_writing()
    for _ in range(4):
        sizes.append(stream.unsent_size / WRITE_BYTES_MAX)
        await asyncio.sleep(0)

    assert [2.5, 1.5, 0.5, 0] == sizes
    assert b"".join(frames) == transport.written
