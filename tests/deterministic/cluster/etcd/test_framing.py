"""The framing and the cache of headers give the same results as plain h2 and hpack."""

from collections import defaultdict
from random import Random
from types import SimpleNamespace

import hpack
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError
from hyperframe.exceptions import HyperframeError

from quorate.cluster.etcd.transport.framing import CONNECTION_WINDOW_BYTES, Framer
from quorate.cluster.etcd.transport.headers import CACHED_BLOCKS_MAX, OVERSIZED, HeaderDecoder, literal_field
from tests.support.etcd.fuzzing import damaged
from tests.support.etcd.transports import PREFACE, raw_frame, request_headers

SEEDS = [(0, 100), *(pytest.param(seed, 4_000, marks=pytest.mark.full) for seed in (1, 2))]
START = PREFACE + raw_frame(4, 0, 0)


def encoder_without_table() -> hpack.Encoder:
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    return encoder


@pytest.mark.parametrize("huffman", [False, True])
def test_requests_that_differ_only_in_their_timeout_share_their_headers(huffman: bool) -> None:
    encoder, decoder, found = encoder_without_table(), HeaderDecoder(), []
    for timeout in ("1S", "2S", "4999871u", "3m"):
        headers, found_timeout = decoder.decode(encoder.encode(request_headers("Put", grpc_timeout=timeout, token="a"), huffman))
        assert (timeout.encode(), b"a") == (found_timeout, headers.fields[b"token"])
        found.append(headers)

    assert found[1] is found[2] is found[3]


def test_a_value_that_looks_like_a_timeout_is_not_mistaken_for_one() -> None:
    encoder, decoder = encoder_without_table(), HeaderDecoder()
    for secret in ("1S", "2S", "3S"):
        token = f"@\x0cgrpc-timeout\x02{secret}"
        headers, found_timeout = decoder.decode(encoder.encode(request_headers("Put", token=token, grpc_timeout="9S"), huffman=False))
        assert (b"9S", token.encode()) == (found_timeout, headers.fields[b"token"])


def test_a_client_that_keeps_its_header_table_is_not_served_from_the_cache() -> None:
    encoder, decoder = hpack.Encoder(), HeaderDecoder()
    for token in "aabbcc":  # The second block of each pair consists of indexes, which mean something else each time.
        headers, _ = decoder.decode(encoder.encode([*request_headers("Put"), ("token", token)]))
        assert token.encode() == headers.fields[b"token"]


def test_a_cached_block_still_fills_the_table_of_a_client_that_has_turned_it_on_again() -> None:
    decoder, request = HeaderDecoder(), b"\x83\x86\x84\x01\x01a"
    no_table, table, indexed_token, newest_entry = b"\x20", b"\x3f\x70", b"\x40\x05token\x01b", b"\xbe"
    for block in (no_table + request, request + indexed_token, table + request, request + indexed_token, request + newest_entry):
        headers, _ = decoder.decode(block)

    assert b"b" == headers.fields[b"token"]


def test_a_connection_remembers_a_bounded_number_of_blocks() -> None:
    decoder, encoder = HeaderDecoder(), encoder_without_table()
    for number in range(2 * CACHED_BLOCKS_MAX):
        decoder.decode(encoder.encode(request_headers("Put", token=str(number))))

    assert len(decoder._cache) <= CACHED_BLOCKS_MAX


def test_an_entry_of_a_block_that_expands_too_far_is_never_mistaken_for_an_older_one() -> None:
    decoder, request = HeaderDecoder(), b"\x83\x86\x84\x01\x01a"
    decoder.decode(request + b"\x40\x05token\x01a")
    assert (OVERSIZED, None) == decoder.decode(request + b"\x90" * 1_000 + b"\x40\x05token\x01b")
    with pytest.raises(hpack.InvalidTableIndex):
        decoder.decode(request + b"\xbe")


class Server:
    """Passes bytes to a framer, and records its events in the form of `summary`."""

    def __init__(self, data: bytes) -> None:
        self.output, self.found, index = bytearray(), [], 0
        self.framer = Framer(self.output, 100)
        try:
            while index := self.framer.handle(data, index, self):
                pass
        except ProtocolError, HyperframeError, hpack.HPACKError:
            self.found.append("error")

    def on_request(self, stream, headers, timeout) -> None:
        self.found.append(
            (stream.id, headers.fields | ({} if timeout is None else {b"grpc-timeout": timeout}), not stream.has_client_ended)
        )
        self.framer.streams[stream.id] = stream
        stream.receiver = SimpleNamespace(
            on_data=lambda data, has_ended: self.found.append((stream.id, data, not has_ended)),
            cancel=lambda: self.found.append(self.framer.streams.pop(stream.id).id),
            resume_sending=lambda: None,
        )

    def on_waste(self, count: int) -> None:
        pass


def test_a_client_of_plain_h2_accepts_the_frames_of_the_server() -> None:
    client = H2Connection()
    client.initiate_connection()
    client.update_settings({1: 0})
    client.send_headers(1, request_headers("Put"), end_stream=True)
    server = Server(client.data_to_send())
    framer, stream = server.framer, server.framer.streams[1]
    framer.write_headers(stream, literal_field(b":status", b"200"))
    framer.write_data(stream, b"data")
    framer.write_headers(stream, literal_field(b"long", b"x" * 300), ends_stream=True)
    response, data, trailers, ended = client.receive_data(bytes(server.output))[-4:]

    assert ([(b":status", b"200")], b"data", [(b"long", b"x" * 300)]) == (response.headers, data.data, trailers.headers)
    assert (events.StreamEnded, CONNECTION_WINDOW_BYTES) == (type(ended), client.outbound_flow_control_window)
    assert 65_531 == framer.send_window == stream.send_window


def random_frames(random: Random) -> list[bytes]:
    encoder, frames = encoder_without_table() if random.random() < 0.8 else hpack.Encoder(), []
    huffman, more = random.random() < 0.5, random.choice([{}, {"token": "a"}, {"content_length": "3"}])
    for stream_id in range(1, 9, 2):
        block = encoder.encode(request_headers("Put", grpc_timeout=f"{random.randrange(999)}m", **more), huffman)
        whole, continued = (
            [raw_frame(1, 4, stream_id, block)],
            [raw_frame(1, 0, stream_id, block[:9]), raw_frame(9, 4, stream_id, block[9:])],
        )
        frames += random.choice([whole, whole, continued])
        frames += [raw_frame(0, 0, stream_id, b"a"), raw_frame(0, 1, stream_id, b"bc")]
        frames += random.choice([[], [raw_frame(8, 0, stream_id, b"\0\0\0\1")], [raw_frame(6, 0, 0, bytes(8))]])
    return frames


def summary(event: events.Event, headers: object) -> object:
    if isinstance(event, events.RequestReceived):
        return event.stream_id, headers, event.stream_ended is None
    if isinstance(event, events.DataReceived):
        return event.stream_id, event.data, event.stream_ended is None
    return isinstance(event, events.StreamReset) and event.stream_id


def requests_seen_by_plain_h2(data: bytes) -> list[object]:
    server, found = H2Connection(H2Configuration(client_side=False, normalize_inbound_headers=False)), []
    # RFC 9113 says to ignore unknown frames, but h2 raises KeyError for an extension that only hyperframe knows, such as ORIGIN.
    server._frame_dispatch_table = defaultdict(lambda: lambda frame: ([], []), server._frame_dispatch_table)
    server.initiate_connection()
    server.receive_data(START)
    try:
        while data:
            if data[3] == 1 and data[4] & 4 and int.from_bytes(data[5:9]) % 2**31 in server.streams:
                raise ProtocolError("gRPC has no trailers in a request")
            end = 9 + int.from_bytes(data[:3])
            if data[3] == 7 and data[5:9] == data[13:end][:4] == bytes(4):  # h2 would stop at a graceful GOAWAY.
                data = data[:3] + b"\x63" + data[4:]
            found += [summary(event, dict(getattr(event, "headers", ()))) for event in server.receive_data(data[:end])]
            data = data[end:]
    except ProtocolError, HyperframeError:
        found.append("error")
    return list(filter(None, found))


@pytest.mark.parametrize(("seed", "count"), SEEDS)
def test_damaged_frames_are_accepted_or_rejected_exactly_as_by_plain_h2(seed: int, count: int) -> None:
    random = Random(seed)
    for _ in range(count):
        frames = random_frames(random)
        frame = frames[index := random.randrange(len(frames))]
        changed = damaged(random, frame[3:]).ljust(6, b"\0")
        frames[index] = random.choice([(len(changed) - 6).to_bytes(3) + changed] * 4 + [b"", frame * 2, random.choice(frames)])
        data = b"".join(frames)

        assert requests_seen_by_plain_h2(data) == Server(START + data).found, data.hex()
