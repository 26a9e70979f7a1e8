"""The gossip wire format: packets round-trip and stay within their size, and anything else is refused."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings, strategies as st
from msgpack import packb

from quorate.primitives.gossip.format import FORMAT, MESSAGES, decode, encode, encode_value
from quorate.protocols.gossip import Cell, Claim, GossipNode, Kind, Packet, Status
from quorate.protocols.gossip.messages import Ack, Broadcast, Delta, Heartbeat, Look, Nack, Ping, PingRequest, Recipient, Sync, size_of

NUMBERS = st.integers(0, (1 << 62) - 1)
TEXT = st.text(min_size=1, max_size=20)
VALUES = st.one_of(
    st.text(max_size=20), st.binary(max_size=20), st.integers(-(1 << 63), (1 << 64) - 1), st.floats(allow_nan=False), st.booleans()
)
CLAIMS = st.builds(
    Claim,
    TEXT,
    NUMBERS,
    st.sampled_from(("10.0.0.7:7946", "[fe80::1]:65535")),
    st.lists(st.tuples(TEXT, TEXT), max_size=3).map(tuple),
    NUMBERS,
    st.sampled_from(Status),
    TEXT,
    NUMBERS,
)
CELLS = st.builds(
    lambda kind, name, text, value, number: Cell(kind, name, text if kind is Kind.MAP else encode_value(text.decode()), *number, value),
    st.sampled_from((Kind.MAP, Kind.SET)),
    TEXT,
    TEXT.map(str.encode),
    st.one_of(st.none(), VALUES.map(encode_value)),
    st.tuples(NUMBERS, st.just(3), st.just(4), NUMBERS),
)
CLAIM = Claim("a", 1, "10.0.0.7:7946", (("zone", "a"),), 1, Status.ALIVE, "a")
CELL = Cell(Kind.MAP, "flags", b"dark", 0, 1, 1, 1, encode_value("on"))
EACH = (
    Ping(1, "a", 2),
    PingRequest(1, "a", "10.0.0.7:7946"),
    Ack(1, (1 << 64) - 1),
    Nack(1),
    CLAIM,
    CELL,
    Sync(True, (CLAIM,), ((1, 2),), b"hashes"),
    Delta(((1, 2),), (CELL,)),
    Look(),
    Heartbeat("a", 1, 2),
    Recipient(1, 2),
)


def test_every_message_round_trips() -> None:
    assert list(MESSAGES.values()) == [type(each) for each in EACH]
    assert Packet(EACH) == decode(encode(Packet(EACH)))


@settings(max_examples=100)
@given(st.one_of(CLAIMS, CELLS, st.builds(Heartbeat, TEXT, NUMBERS, NUMBERS)))
def test_an_update_is_no_larger_than_its_declared_size(message: Broadcast) -> None:
    empty = len(encode(Packet(())))

    assert Packet((message,)) == decode(encode(Packet((message,))))
    assert len(encode(Packet((message,)))) - empty <= size_of(message)


@settings(max_examples=200)
@given(st.binary(max_size=60), st.integers(0, 170), st.integers(0, 255))
def test_corrupt_and_foreign_bytes_either_decode_or_are_refused(foreign: bytes, at: int, byte: int) -> None:
    damaged = bytearray(encode(Packet(EACH)))
    damaged[at] = byte
    for data in (foreign, bytes(damaged), bytes(damaged[:at])):
        try:
            assert isinstance(decode(data), Packet)
        except ValueError as error:
            assert str(error)


@pytest.mark.parametrize(
    ("rows", "why"),
    [
        ([2, [1, 1, "a", 2]], "format version 1"),
        ([], "format version 1"),
        ([1, "ping"], "begins with its tag"),
        ([1, [1, "one", "a", 2]], "Ping.number"),
        ([1, [2, 1, "a", "nowhere"]], "address"),
        ([1, [2, 1, "a", "example.org:80"]], "address"),
        ([1, [5, "", 1, "10.0.0.7:7946", [], 1, 0, "a", 0]], "name"),
        ([1, [5, "a", 1, "0.0.0.0:7946", [], 1, 0, "a", 0]], "address"),
        ([1, [5, "a", 1, "10.0.0.7:7946", [["x", "y" * 600]], 1, 0, "a", 0]], "tags"),
        ([1, [5, "a", 1, "10.0.0.7:7946", [], 1 << 63, 0, "a", 0]], "out of range"),
        ([1, [6, 1, "flags", b"dark", 0, 1 << 63, 1 << 63, 1, b"\xa2on", 0]], "out of range"),
        ([1, [6, 1, "flags", b"dark", 0, 1, 1, 1, b"\x90", 0]], "got tuple"),
        ([1, [6, 1, "flags", b"\xff", 0, 1, 1, 1, b"\xa2on", 0]], "utf-8"),
    ],
)
def test_a_malformed_packet_is_refused_with_the_reason(rows: list[object], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        decode(packb(rows))


def test_messages_of_later_releases_are_skipped() -> None:
    assert Packet((Nack(7),)) == decode(packb([FORMAT, [99, "what?"], [4, 7]]))


def test_no_datagram_exceeds_the_safe_mtu() -> None:
    node = GossipNode("n" * 128, "10.0.0.7:7946", rng=Random(1))
    longest = [replace(CLAIM, name=f"{number:0128}", tags=(("zone", "é" * 250),), by="b" * 128) for number in range(30)]
    for claim in longest:
        node.on_claim(claim)
        node.on_claim(replace(claim, status=Status.SUSPECT))
        node.store.put("flags", claim.name.encode(), encode_value("on"))
    lengths = []
    for now_ms in range(0, 20_000, 100):
        node.tick(now_ms)
        lengths += [len(encode(send.packet)) for send in node.take().sends if not send.is_stream]

    assert 1_000 < max(lengths) <= 1_400 - 41  # encryption adds 41 bytes
