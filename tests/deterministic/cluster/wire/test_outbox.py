"""Connections that are flushed together: what one of them suffers is no other's trouble."""

from quorate.cluster.wire.rpc import Outbox, ServerConnection
from tests.deterministic.cluster.kv.serving import Wire


async def test_a_silently_closed_connection_does_not_block_others() -> None:
    """So uvloop treats one whose dialling is cancelled in its last moment: no `connection_lost`, `is_closing` says no, `write` raises."""

    class ClosedWire(Wire):
        def write(self, data: bytes | bytearray | memoryview) -> None:
            raise RuntimeError("the handler is closed")

    outbox = Outbox()
    wires = [ClosedWire(), Wire()]
    connections = [ServerConnection({}, outbox=outbox) for _ in wires]
    for connection, wire in zip(connections, wires, strict=True):
        connection.connection_made(wire)
        connection.send(b"x")
    outbox.flush()

    assert [b"x"] == wires[1].written
    assert not connections[0].is_open
