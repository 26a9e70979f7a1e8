"""Server connections share their decoders, but never the bytes of an incomplete frame."""

import tracemalloc

import pytest

from quorate.cluster.wire.dispatch import pack
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.stream import UNEXPECTED_TLS
from tests.deterministic.cluster.kv.serving import Wire


def connected(received: list[str]) -> ServerConnection:
    connection = ServerConnection({"note": Method(lambda connection, id, text: received.append(text), (str,))})
    connection.connection_made(Wire())
    return connection


def note(text: str) -> bytes:
    return pack((0, 1, "note", [text]))


async def test_a_connection_between_requests_holds_no_decoder() -> None:
    connections = [ServerConnection({"note": Method(lambda *_: None, (str,))}) for _ in range(50)]
    tracemalloc.start()
    try:
        for connection in connections:
            connection.data_received(note("hello"))
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert held_bytes < len(connections) * 4_096
    assert all(connection._unpacker is None for connection in connections)


@pytest.mark.parametrize(
    "intruder", [note("whole"), note("partial")[:-3], note("whole") + b"\x94\x00", b"\x92\xc1", b"\x01" + note("next")]
)
async def test_data_from_one_connection_never_reaches_another(intruder: bytes) -> None:
    received: list[str] = []
    connection, frame = connected(received), note("mine")
    for cut in range(1, len(frame)):
        for part in (frame[:cut], frame[cut:]):
            connected([]).data_received(intruder)
            connection.data_received(part)

    assert ["mine"] * (len(frame) - 1) == received
    assert connection.is_open


async def test_a_tls_handshake_is_recognized_by_a_decoder_that_was_used_before() -> None:
    connected([]).data_received(note("earlier"))
    connection = connected([])
    connection.data_received(b"\x16\x03\x01\x00")

    assert UNEXPECTED_TLS == connection.closed_because
