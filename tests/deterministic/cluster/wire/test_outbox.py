"""A failure of one connection does not affect the others that are flushed with it."""

from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.stream import StreamFlusher
from tests.deterministic.cluster.kv.serving import Wire


async def test_a_silently_closed_connection_does_not_block_others() -> None:
    """uvloop does this if a connect is cancelled at the last moment: it skips `connection_lost`, `is_closing` is false, and
    `write` raises."""

    class ClosedWire(Wire):
        def write(self, data: bytes | bytearray | memoryview) -> None:
            raise RuntimeError("the handler is closed")

    outbox = StreamFlusher()
    wires = [ClosedWire(), Wire()]
    connections = [ServerConnection({}, outbox=outbox) for _ in wires]
    for connection, wire in zip(connections, wires, strict=True):
        connection.connection_made(wire)
        connection.send(b"x")
    outbox.flush()

    assert [b"x"] == wires[1].written
    assert not connections[0].is_open
