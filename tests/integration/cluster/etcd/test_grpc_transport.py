"""gRPC on the etcd port: calls, flow control, deadlines, and every bound of a connection."""

import asyncio
import gzip
import itertools
from collections.abc import Callable

import grpc
import pytest
from h2.errors import ErrorCodes
from hyperframe.frame import DataFrame, GoAwayFrame, PingFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from quorate.cluster.etcd.messages import METHODS, pb
from quorate.cluster.etcd.status import TOO_MANY_REQUESTS, Code, RpcError
from quorate.cluster.etcd.transport import connection, http2, life_cycle, resources
from quorate.cluster.etcd.transport.headers import HEADER_BYTES_MAX
from quorate.cluster.etcd.transport.resources import MESSAGE_BYTES_MAX, ROOM_BYTES
from quorate.cluster.scheduler import TURN_S_MAX
from tests.support.cycles import no_reference_cycles
from tests.support.etcd.transports import (
    HELD,
    PREFACE,
    WINDOW_BYTES,
    RawGrpc,
    Served,
    framed,
    open_connection,
    raw_frame,
    request_headers,
    served,
    serving,
)
from tests.support.waiting import PATIENCE_S, until

__all__ = ["served"]

OK = 0, ""
PUT, HELD_PUT = pb.PutRequest(key=b"a"), pb.PutRequest(key=HELD)
END_HEADERS = 4


def event(size_bytes: int, watch_id: int = 0):
    return pb.WatchResponse(watch_id=watch_id, events=[{"kv": {"value": bytes(size_bytes)}}])


def put_response(size_bytes: int):
    return pb.PutResponse(prev_kv={"value": bytes(size_bytes)})


def stub(channel: grpc.aio.Channel, name: str):
    method = METHODS[name]
    make = channel.stream_stream if method.streams_requests else channel.unary_unary
    return make(method.path.decode(), method.request.SerializeToString, method.response.FromString)


async def test_grpcio_sends_and_receives_messages_of_every_size(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.address, [("grpc.enable_http_proxy", 0)]) as channel:
        put = stub(channel, "Put")
        for size_bytes in (0, 1, 16_380, 70_000, 1_600_000):
            assert bytes(size_bytes) == (await put(pb.PutRequest(value=bytes(size_bytes)), timeout=PATIENCE_S)).prev_kv.value
        assert bytes(99_999) == (await put(pb.PutRequest(value=bytes(99_999)), compression=grpc.Compression.Gzip)).prev_kv.value
        found = await stub(channel, "Range")(pb.RangeRequest(key=b"k" * 300, limit=1_000))
        assert pb.RangeResponse(kvs=[{"key": b"k" * 300}] * 1_000, count=1_000) == found
        renewals = stub(channel, "LeaseKeepAlive")(pb.LeaseKeepAliveRequest(ID=number) for number in range(40))
        assert list(range(40)) == [renewal.ID async for renewal in renewals]


async def test_grpcio_gets_the_text_of_an_error_and_the_server_gets_its_metadata(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.address, [("grpc.enable_http_proxy", 0)]) as channel:
        pending = stub(channel, "Put")(HELD_PUT, metadata=[("token", "secret")])
        call = await served.next_call()
        call.fail(RpcError(Code.NOT_FOUND, "100%41 of\nclés"))

        assert b"secret" == call.headers[b"token"]
        assert (grpc.StatusCode.NOT_FOUND, "100%41 of\nclés") == (await pending.code(), await pending.details())


async def test_a_long_error_is_truncated_to_one_frame(served: Served) -> None:
    client = await served.grpc()
    stream_id = client.start("Put", HELD_PUT)
    (await served.next_call()).fail(RpcError(Code.UNKNOWN, "\U0001f600" * 5_000))

    assert (Code.UNKNOWN, "\U0001f600" * http2.STATUS_MESSAGE_LENGTH_MAX) == (await client.end_of(stream_id)).status


async def test_a_connection_may_arrive_one_byte_at_a_time(served: Served) -> None:
    client = RawGrpc(*await open_connection(served.address))
    served.closers.append(client.close)
    block = client.encoder.encode(request_headers("Put"))
    frames = raw_frame(4, 0, 0) + raw_frame(1, 0, 1, block[:9]) + raw_frame(9, END_HEADERS, 1, block[9:])
    frames += b"".join(DataFrame(1, bytes([byte]), pad_length=3, flags=["PADDED"]).serialize() for byte in framed(PUT))
    for byte in PREFACE + frames + raw_frame(0, 1, 1):
        client.send(bytes([byte]))
        await served.pass_time(0)

    assert [pb.PutResponse(prev_kv={"key": b"a"})] == (await client.end_of(1)).messages(pb.PutResponse)


BAD_CALLS = {
    "unknown method": ("/etcdserverpb.Cluster/MemberAdd", framed(b""), {}, Code.UNIMPLEMENTED, "use `quorate member`"),
    "not gRPC": ("Put", framed(PUT), {"content_type": "application/json"}, Code.INVALID_ARGUMENT, "use HTTP/1.1"),
    "timeout without a unit": ("Put", framed(PUT), {"grpc_timeout": "55"}, Code.INTERNAL, "malformed grpc-timeout"),
    "timeout of nine digits": ("Put", framed(PUT), {"grpc_timeout": "123456789S"}, Code.INTERNAL, "malformed grpc-timeout"),
    "no message": ("Put", b"", {}, Code.INTERNAL, "without a complete request"),
    "half a message": ("Put", framed(PUT)[:-1], {}, Code.INTERNAL, "without a complete request"),
    "two messages": ("Put", framed(PUT) * 2, {}, Code.INTERNAL, "takes one request"),
    "invalid protobuf": ("Put", framed(b"\xff"), {}, Code.INTERNAL, "error unmarshalling"),
    "invalid flag": ("Put", framed(PUT, 2), {}, Code.INTERNAL, "payload format 2"),
    "too large": ("Put", b"\0" + (MESSAGE_BYTES_MAX + 1).to_bytes(4), {}, Code.RESOURCE_EXHAUSTED, "(2097153 vs. 2097152)"),
    "no encoding": ("Put", framed(PUT, 1), {}, Code.INTERNAL, "compressed flag"),
    "unknown encoding": ("Put", framed(PUT, 1), {"grpc_encoding": "snappy"}, Code.UNIMPLEMENTED, "must be gzip"),
    "invalid gzip": ("Put", framed(b"not gzip at all", 1), {"grpc_encoding": "gzip"}, Code.INTERNAL, "decompress"),
    "truncated gzip": ("Put", framed(gzip.compress(b"")[:-1], 1), {"grpc_encoding": "gzip"}, Code.INTERNAL, "decompress"),
    "too large after gzip": ("Put", framed(gzip.compress(bytes(3 << 20), 1), 1), {"grpc_encoding": "gzip"}, 8, "larger than max"),
    "invalid protobuf in a stream": ("LeaseKeepAlive", framed(b"\xff"), {}, Code.INTERNAL, "error unmarshalling"),
    "too large in a stream": ("LeaseKeepAlive", framed(b"") + b"\0\xff\xff\xff\xff", {}, Code.RESOURCE_EXHAUSTED, "larger than max"),
    "half a message in a stream": ("LeaseKeepAlive", b"\0\0", {}, Code.INTERNAL, "ended within a request"),
}


@pytest.mark.parametrize("case", BAD_CALLS)
async def test_a_bad_call_fails_and_its_connection_keeps_working(served: Served, case: str) -> None:
    method, data, headers, code, text = BAD_CALLS[case]
    client = await served.grpc()
    found_code, found_text = (await client.end_of(client.start(method, data, **headers))).status

    assert code == found_code and text in found_text
    assert OK == (await client.call("Put", PUT)).status
    await until(lambda: served.received_bytes == 0, "the calls are released")


def headers_frame(client: RawGrpc, headers: list[tuple[str, str]], stream_id: int = 1, flags: int = END_HEADERS) -> bytes:
    return raw_frame(1, flags, stream_id, client.encoder.encode(headers))


PUT_HEADERS = request_headers("Put")
BAD_FRAMES = {
    "the start of an oversized frame": (lambda client: b"\x00\x40\x01\x00\x00\x00\x00\x00\x01", ErrorCodes.FRAME_SIZE_ERROR),
    "oversized data": (lambda c: headers_frame(c, PUT_HEADERS) + raw_frame(0, 1, 1, bytes(16_385)), ErrorCodes.FRAME_SIZE_ERROR),
    "a block of table sizes": (
        lambda client: raw_frame(1, END_HEADERS, 1, b"\x20" * (HEADER_BYTES_MAX + 1)),
        ErrorCodes.ENHANCE_YOUR_CALM,
    ),
    "empty continuations": (lambda client: raw_frame(1, 0, 1) + raw_frame(9, 0, 1) * 100, ErrorCodes.PROTOCOL_ERROR),
    "a larger header table": (lambda client: raw_frame(1, END_HEADERS, 1, b"\x3f\xe2\x1f"), ErrorCodes.PROTOCOL_ERROR),
    "a request within a block": (lambda c: raw_frame(1, 0, 1) + headers_frame(c, PUT_HEADERS, 3), ErrorCodes.PROTOCOL_ERROR),
    "no path": (lambda client: headers_frame(client, PUT_HEADERS[:2] + PUT_HEADERS[3:]), ErrorCodes.PROTOCOL_ERROR),
    "an upper-case name": (lambda client: headers_frame(client, [*PUT_HEADERS, ("Token", "a")]), ErrorCodes.PROTOCOL_ERROR),
    "an even stream": (lambda client: headers_frame(client, PUT_HEADERS, 2), ErrorCodes.PROTOCOL_ERROR),
    "stream 0": (lambda client: raw_frame(0, 1, 0), ErrorCodes.PROTOCOL_ERROR),
    "a lower stream": (lambda c: headers_frame(c, PUT_HEADERS, 5) + headers_frame(c, PUT_HEADERS, 3), ErrorCodes.PROTOCOL_ERROR),
    "data before headers": (lambda c: headers_frame(c, PUT_HEADERS) + raw_frame(0, 1, 3), ErrorCodes.PROTOCOL_ERROR),
    "trailers": (lambda c: headers_frame(c, PUT_HEADERS) + headers_frame(c, PUT_HEADERS, flags=5), ErrorCodes.PROTOCOL_ERROR),
    "too much padding": (lambda c: headers_frame(c, PUT_HEADERS) + raw_frame(0, 8, 1, b"\x09a"), ErrorCodes.PROTOCOL_ERROR),
    "a wrong content-length": (
        lambda client: headers_frame(client, [*PUT_HEADERS, ("content-length", "1")]) + raw_frame(0, 1, 1, framed(PUT)),
        ErrorCodes.PROTOCOL_ERROR,
    ),
    "data beyond the window": (
        lambda client: headers_frame(client, request_headers("Watch")) + raw_frame(0, 0, 1, bytes(16_384)) * 4,
        ErrorCodes.FLOW_CONTROL_ERROR,
    ),
    "a window that overflows": (lambda client: WindowUpdateFrame(0, 1).serialize(), ErrorCodes.FLOW_CONTROL_ERROR),
    "goaway with an error": (lambda client: GoAwayFrame(error_code=2).serialize(), ErrorCodes.PROTOCOL_ERROR),
    "an invalid setting": (lambda client: raw_frame(4, 0, 0, b"\0\2\0\0\0\2"), ErrorCodes.PROTOCOL_ERROR),
    "a push": (lambda client: raw_frame(5, END_HEADERS, 1, (2).to_bytes(4)), ErrorCodes.PROTOCOL_ERROR),
}


@pytest.mark.parametrize("case", BAD_FRAMES)
async def test_a_bad_frame_closes_the_connection_with_goaway(served: Served, case: str) -> None:
    make, code = BAD_FRAMES[case]
    client = await served.grpc()
    client.send(make(client))

    assert code == await client.closing_code()
    await until(lambda: served.port.connection_count == 0)


@pytest.mark.parametrize("start", [b"PRI * HTTP/9.9\r\n", PREFACE + raw_frame(1, END_HEADERS, 1, b"\x83\x86\x84\x01\x01a")])
async def test_a_wrong_preface_closes_the_connection(served: Served, start: bytes) -> None:
    client = RawGrpc(*await open_connection(served.address))
    served.closers.append(client.close)
    client.send(start)

    assert ErrorCodes.PROTOCOL_ERROR == await client.closing_code()


async def test_open_calls_continue_after_a_graceful_goaway(served: Served) -> None:
    client = await served.grpc()
    unary, stream = client.start("Put", HELD_PUT), client.open("LeaseKeepAlive")
    client.send(GoAwayFrame())
    await client.sync()
    served.finish_all()
    await client.upload(stream, framed(b""), ends=True)

    assert OK == (await client.end_of(unary)).status == (await client.end_of(stream)).status


@pytest.mark.parametrize("table_bytes", [0, 4_096])
@pytest.mark.parametrize("size_bytes", [HEADER_BYTES_MAX, 20_000, 500_000])
async def test_oversized_metadata_fails_only_its_call(served: Served, table_bytes: int, size_bytes: int) -> None:
    client = await served.grpc()
    client.encoder.header_table_size = table_bytes
    watch, stream_id = client.open("Watch"), client.new_stream_id()
    block = client.encoder.encode(request_headers("Put", token="x" * size_bytes), huffman=False)
    client.send(*(raw_frame(9 if start else 1, 0, stream_id, block[start : start + 16_384]) for start in range(0, len(block), 16_384)))
    client.send(raw_frame(9, END_HEADERS, stream_id), DataFrame(stream_id, framed(PUT), flags=["END_STREAM"]))

    assert Code.RESOURCE_EXHAUSTED == (await client.end_of(stream_id)).status[0]
    assert (OK, False) == ((await client.call("Put", PUT)).status, client.streams[watch].has_ended)


async def test_an_idle_connection_with_a_watch_has_no_timer(served: Served) -> None:
    client = await served.grpc()
    client.open("Watch")
    await client.call("Put", PUT, grpc_timeout="5S")
    await served.pass_time(6)

    assert not any(timer.callback for _, _, timer in served.clock._timers)


FLOODS = {
    "resets": lambda client: client.send(RstStreamFrame(client.open("Put"))),
    "settings": lambda client: client.send(SettingsFrame()),
    "acknowledgements": lambda client: client.send(PingFrame(flags=["ACK"])),
    "empty data": lambda client: client.send(DataFrame(1)),
    "priorities": lambda client: client.send(raw_frame(2, 0, 1, bytes(5))),
    "unknown frames": lambda client: client.send(raw_frame(99, 0, 0)),
}


@pytest.mark.parametrize("flood", FLOODS)
async def test_a_flood_of_useless_frames_closes_the_connection(served: Served, monkeypatch: pytest.MonkeyPatch, flood: str) -> None:
    client = await served.grpc()
    await served.pass_time(6)
    monkeypatch.setattr(http2, "WASTE_MAX", 20)
    client.open("Watch")
    for _ in range(21):
        FLOODS[flood](client)

    assert ErrorCodes.ENHANCE_YOUR_CALM == await client.closing_code()


async def test_pings_late_window_updates_and_resets_of_answered_calls_are_not_a_flood(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await served.grpc()
    await served.pass_time(6)
    monkeypatch.setattr(http2, "WASTE_MAX", 10)
    for _ in range(15):
        stream_id = client.start("Put", PUT)
        await client.sync()
        client.send(WindowUpdateFrame(stream_id, 1), RstStreamFrame(stream_id))
    for _ in range(3):  # Time forgives the resets of unanswered calls.
        for _ in range(8):
            FLOODS["resets"](client)
        await client.sync()
        await served.pass_time(6)

    assert OK == (await client.call("Put", PUT)).status


async def test_a_reset_call_counts_until_the_server_ends_it(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "CALLS_MAX", 3)
    client = await served.grpc()
    for _ in range(3):
        client.send(RstStreamFrame(client.start("Put", HELD_PUT)))
    refused = await client.end_of(client.start("Put", PUT))

    assert (3, ErrorCodes.REFUSED_STREAM) == (client.settings[SettingsFrame.MAX_CONCURRENT_STREAMS], refused.reset)
    assert (3, [False] * 3) == (served.cancelled_count, [call.is_open for call in served.calls])
    (await served.next_call()).finish(pb.PutResponse())
    assert OK == (await client.call("Put", PUT)).status
    assert not client.streams[1].data
    assert {("Put", Code.CANCELLED): 3, ("Put", Code.OK): 1} == served.handled_counts


async def test_one_timer_ends_each_call_at_its_deadline(served: Served) -> None:
    client = await served.grpc()
    timeouts = ["1H", "2M", "3S", "400m", "200000u", "99999999n"]
    stream_ids = [client.start("Put", HELD_PUT, grpc_timeout=timeout) for timeout in timeouts]
    await client.sync()
    assert 1 == sum(timer.callback is not None for _, _, timer in served.clock._timers)

    for expired_count, now_s in enumerate([0.09, 0.13, 0.23, 0.43, 3.03, 120.03, 3_600.03]):
        await served.pass_time(now_s - served.clock.now_ms() / 1000)
        await client.sync()
        assert expired_count == served.cancelled_count == sum(client.streams[stream_id].has_ended for stream_id in stream_ids)
    assert {Code.DEADLINE_EXCEEDED} == {client.streams[stream_id].status[0] for stream_id in stream_ids}


@pytest.mark.parametrize(
    "start", [b"", b"PR", PREFACE[:10], PREFACE, PREFACE + raw_frame(4, 0, 0) + b"\0", PREFACE + raw_frame(4, 0, 0) + raw_frame(1, 0, 1)]
)
async def test_a_connection_that_does_not_finish_its_preface_or_a_frame_is_closed(served: Served, start: bytes) -> None:
    idle, client = await served.grpc(), await served.http()
    client.send(start)
    await until(lambda: served.port.connection_count == 2)
    await idle.sync()
    await served.pass_time(24)
    assert 2 == served.port.connection_count
    await served.pass_time(7)

    await client.rest()
    await until(lambda: served.port.connection_count == 1)
    assert OK == (await idle.call("Put", PUT)).status


async def test_a_request_that_is_never_finished_fails_but_a_silent_stream_stays(served: Served) -> None:
    client = await served.grpc()
    unary, large, partial, silent = client.open("Put"), client.open("Put"), client.open("LeaseKeepAlive"), client.open("LeaseKeepAlive")
    client.send(DataFrame(large, framed(bytes(99_999))[:9]), DataFrame(partial, framed(b"") + b"\0"), DataFrame(silent, framed(b"")))
    await client.read_until(lambda: client.streams[partial].data and client.streams[silent].data)
    await served.pass_time(31)

    assert {Code.DEADLINE_EXCEEDED} == {(await client.end_of(stream_id)).status[0] for stream_id in (unary, large, partial)}
    await client.upload(silent, b"", ends=True)
    assert OK == (await client.end_of(silent)).status


@pytest.mark.parametrize(("bytes_per_20_s", "code"), [(170_000, Code.OK), (16_000, Code.DEADLINE_EXCEEDED)])
async def test_a_large_request_may_take_any_time_at_the_minimum_rate(served: Served, bytes_per_20_s: int, code: Code) -> None:
    client, data = await served.grpc(), framed(pb.PutRequest(key=b"k", value=bytes(4 * bytes_per_20_s)).SerializeToString())
    stream_id = client.open("Put")
    for start in range(0, len(data), bytes_per_20_s):
        if not client.streams[stream_id].has_ended:
            await client.upload(stream_id, data[start : start + bytes_per_20_s], ends=start + bytes_per_20_s >= len(data))
            await client.sync()
        await served.pass_time(20)

    assert code == (await client.end_of(stream_id)).status[0]


async def test_a_finished_request_does_not_time_out_while_the_server_is_behind(served: Served) -> None:
    client = await served.grpc()
    client.send(DataFrame(stream_id := client.open("Watch"), bytes(2)), DataFrame(stream_id, bytes(3)))
    await client.sync()
    await served.pass_time(31)

    assert [pb.WatchRequest()] == await (await served.next_call()).receive()


async def test_a_client_cannot_get_more_than_a_window_ahead_of_the_server(served: Served) -> None:
    client = await served.grpc()
    stream_id = client.open("Watch")
    requests = [pb.WatchRequest(create_request={"key": bytes(size_bytes)}) for size_bytes in [1_000] * 100 + [200_000, 5]]
    data = b"".join(map(framed, requests))
    await client.upload(stream_id, data[:WINDOW_BYTES])
    await client.sync()
    assert 0 == client.streams[stream_id].window_bytes

    call, received = await served.next_call(), []
    uploading = asyncio.create_task(client.upload(stream_id, data[WINDOW_BYTES:], ends=True))
    while batch := await call.receive():
        assert len(batch) <= resources.MESSAGES_PER_RECEIVE_MAX
        received += batch
    await uploading
    assert (requests, True) == (received, call.is_open)


async def test_a_backlog_of_keep_alives_is_received_in_larger_parts(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    client, calls = await served.grpc(), []
    monkeypatch.setattr(served, "serve", lambda call, request: calls.append(call))
    await client.upload(client.open("LeaseKeepAlive"), framed(pb.LeaseKeepAliveRequest(ID=1 << 60)) * 500)
    await client.sync()

    assert 128 == len(await calls[0].receive())


@pytest.mark.parametrize("size_bytes", [WINDOW_BYTES - 1, WINDOW_BYTES, WINDOW_BYTES + 1, 200_000])
async def test_a_request_leaves_a_byte_of_its_window_for_the_end_of_the_stream(served: Served, size_bytes: int) -> None:
    client, data = await served.grpc(), framed(pb.PutRequest(key=b"a", value=bytes(size_bytes - 12)))
    await client.upload(stream_id := client.open("Put"), data)
    await client.sync()

    assert (size_bytes, True) == (len(data), client.streams[stream_id].window_bytes > 0)
    await client.upload(stream_id, b"", ends=True)
    assert OK == (await client.end_of(stream_id)).status


async def test_the_window_of_the_connection_is_replenished(served: Served) -> None:
    client = await served.grpc()
    window_bytes = client.streams[0].window_bytes
    for _ in range(5):
        await client.call("Range", pb.RangeRequest(key=bytes(2_000_000)))

    assert client.streams[0].window_bytes > window_bytes + 8_000_000


async def test_large_requests_wait_by_flow_control_until_earlier_ones_have_ended(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "LARGE_REQUEST_BYTES_MAX", 150_000)
    client, data = await served.grpc(), framed(pb.PutRequest(key=HELD, value=bytes(100_000)))
    first, second = client.open("Put"), client.open("Put")
    await client.upload(first, data, ends=True)
    await client.upload(second, data[:WINDOW_BYTES])
    await client.sync()
    await served.pass_time(100)
    assert (0, OK) == (client.streams[second].window_bytes, (await client.call("Put", PUT)).status)

    served.finish_all()
    await client.upload(second, data[WINDOW_BYTES:], ends=True)
    assert (await served.next_call()).is_open


async def test_partial_requests_are_bounded_for_a_connection_and_for_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "CONNECTION_RECEIVED_BYTES_MAX", 100_000)
    async with serving() as served:
        served.budgets.received.bytes_max = 120_000
        greedy, modest, data = await served.grpc(), await served.grpc(), framed(pb.PutRequest(value=bytes(40_000)))
        for _ in range(3):
            await greedy.upload(last := greedy.open("Put"), data[:-1])
        assert TOO_MANY_REQUESTS == (await greedy.end_of(last)).status
        assert not greedy.streams[1].has_ended

        assert OK == (await modest.call("Put", data)).status
        await greedy.closing_code()
        assert Code.UNAVAILABLE == greedy.streams[1].status[0]


async def test_responses_obey_the_window_of_the_stream_and_keep_their_order(served: Served) -> None:
    client = await served.grpc(window_bytes=10)
    stream = client.streams[stream_id := client.open("Watch")]
    call, responses = await served.next_call(), [event(size_bytes, number) for number, size_bytes in enumerate([5, 50_000, 5, 50_000, 5])]
    for response in responses:
        call.send(response, is_large=response.watch_id % 2 == 1)
    call.fail(RpcError(Code.ABORTED, "last"))
    await client.sync()
    assert (10, False) == (len(stream.data), stream.has_ended)

    client.send(SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: 25}))
    await client.sync()
    assert 25 == len(stream.data)
    client.send(SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: 0}), WindowUpdateFrame(stream_id, 30))
    await client.sync()
    assert 30 == len(stream.data)
    client.send(WindowUpdateFrame(stream_id, 200_000))
    assert (Code.ABORTED, "last") == (await client.end_of(stream_id)).status
    assert responses == stream.messages(pb.WatchResponse)


@pytest.mark.parametrize("is_large", [False, True])
async def test_a_small_response_does_not_overtake_a_queued_one(served: Served, is_large: bool) -> None:
    client = await served.grpc()
    stream_id = client.open("Watch")
    call = await served.next_call()
    call.send(event(20_000), is_large=is_large)
    call.finish(event(1))

    assert [event(20_000), event(1)] == (await client.end_of(stream_id)).messages(pb.WatchResponse)


async def test_responses_obey_the_window_of_the_connection(served: Served) -> None:
    client = await served.grpc(window_bytes=WINDOW_BYTES)
    streams = [client.streams[client.start("Put", pb.PutRequest(value=bytes(15_000)))] for _ in range(5)]
    await client.sync()
    assert WINDOW_BYTES == sum(len(stream.data) for stream in streams)

    client.send(WindowUpdateFrame(0, WINDOW_BYTES))
    await client.read_until(lambda: all(stream.has_ended for stream in streams))


async def test_a_slow_stream_is_paused_for_any_time_and_does_not_delay_other_calls(served: Served) -> None:
    client = await served.grpc(window_bytes=100)
    stream_id = client.open("Watch")
    call, rooms = await served.next_call(), []
    while call.has_room:
        call.send(event(10_000))
    call.when_room(lambda: rooms.append(call.has_room))
    await client.sync()
    await served.pass_time(3_600)

    assert OK == (await client.call("Put", PUT)).status
    assert ([], True) == (rooms, call.is_open) and served.unsent_bytes < ROOM_BYTES + 11_000
    client.send(WindowUpdateFrame(stream_id, 20_000))
    await client.sync()
    assert [True] == rooms


async def test_a_full_connection_leaves_room_only_for_streams_that_have_sent_everything(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(life_cycle, "CONNECTION_ROOM_BYTES", 500)
    client = await served.grpc(window_bytes=0)
    client.open("Watch"), client.open("Watch")
    behind, current = await served.next_call(), await served.next_call()
    behind.send(event(1_000))

    assert (False, True) == (behind.has_room, current.has_room)


async def test_paused_streams_leave_room_in_the_node_for_a_stream_that_keeps_up(served: Served) -> None:
    (await served.grpc()).open("Watch")
    healthy = await served.next_call()
    healthy.peer.unsent.budget.room_bytes = 2 * ROOM_BYTES
    client = await served.grpc(window_bytes=0)
    for _ in range(5):
        stream_id, paused = client.open("Watch"), await served.next_call()
        while paused.has_room:
            paused.send(event(10_000))
    assert healthy.has_room

    paused.when_room((has_room := asyncio.Event()).set)
    client.send(WindowUpdateFrame(stream_id, 20_000))
    await until(has_room.is_set)


async def test_a_unary_call_has_room_once_the_client_has_read_the_earlier_responses(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "LARGE_RESPONSE_ROOM_BYTES", 500)
    client = await served.grpc(window_bytes=0)
    stream_id, _ = client.start("Put", HELD_PUT), client.start("Put", HELD_PUT)
    first, second, has_room = await served.next_call(), await served.next_call(), asyncio.Event()
    first.finish(put_response(1_000), is_large=True)
    second.when_room(has_room.set)
    await client.sync()
    assert not has_room.is_set()

    client.send(WindowUpdateFrame(stream_id, 2_000))
    await until(has_room.is_set)


async def test_cancellation_wakes_everything_that_waits_on_a_call(served: Served) -> None:
    client = await served.grpc(window_bytes=0)
    stream_id = client.open("Watch")
    call, has_room = await served.next_call(), asyncio.Event()
    call.send(event(ROOM_BYTES))
    call.when_room(has_room.set)
    receiving = asyncio.create_task(call.receive())
    client.send(RstStreamFrame(stream_id))

    assert [] == await receiving
    await until(has_room.is_set)
    assert (1, 0) == (served.cancelled_count, served.unsent_bytes)


async def test_an_ended_call_whose_response_is_not_read_is_reset(served: Served) -> None:
    client = await served.grpc(window_bytes=1)
    stream = client.streams[stream_id := client.start("Put", PUT)]
    for _ in range(2):  # Any progress restarts the timeout.
        client.send(WindowUpdateFrame(stream_id, 1))
        await client.sync()
        await served.pass_time(50)
    await client.sync()
    assert not stream.has_ended
    await served.pass_time(11)

    assert (ErrorCodes.CANCEL, 0) == ((await client.end_of(stream_id)).reset, served.unsent_bytes)


async def test_unread_responses_are_bounded_for_a_connection_and_for_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "CONNECTION_UNSENT_BYTES_MAX", 100_000)
    async with serving() as served:
        served.budgets.unsent.bytes_max = 120_000
        greedy, modest = await served.grpc(window_bytes=0), await served.grpc()
        greedy.start("Put", HELD_PUT)
        (await served.next_call()).finish(put_response(90_000))
        for is_large in (False, True):
            stream_id = greedy.start("Put", HELD_PUT)
            (await served.next_call()).finish(put_response(20_000), is_large=is_large)
            code, text = (await greedy.end_of(stream_id)).status
            assert Code.RESOURCE_EXHAUSTED == code and "may have taken effect" in text
        stream_id = greedy.open("Watch")
        (await served.next_call()).send(event(20_000))
        assert (Code.UNAVAILABLE, 1) == ((await greedy.end_of(stream_id)).status[0], await until(lambda: served.cancelled_count))

        assert OK == (await modest.call("Put", pb.PutRequest(value=bytes(50_000)))).status
        await greedy.closing_code()


async def test_a_client_that_does_not_read_its_socket_is_not_served_and_is_eventually_closed(served: Served) -> None:
    client = await served.grpc()
    client.open("Watch")
    call = await served.next_call()
    # The kernel and the client's StreamReader still take some data, which could drain a buffer of the default size and unblock the server.
    call.peer.transport.set_write_buffer_limits(high=1_000_000)
    call.send(event(2_000_000))
    await until(lambda: call.peer.transport.get_write_buffer_size() > 1_000_000 and not call.peer._is_scheduled, "the socket is full")
    client.start("Put", HELD_PUT)
    client.send(PingFrame().serialize() * 20_000)
    await until(lambda: not call.peer.transport.is_reading(), "the server stops reading")
    assert [] == served.calls and not call.has_room

    async def is_closed() -> bool:
        await served.pass_time(61)
        return served.port.connection_count == 0

    await until(is_closed)
    assert 1 == served.cancelled_count


async def most_per_turn(progress: Callable[[], int], total: int) -> int:
    """Waits until `progress` reaches `total`, and returns its largest increase in one turn of the event loop."""
    seen = [progress()]
    async with asyncio.timeout(PATIENCE_S):
        while seen[-1] < total:
            await asyncio.sleep(0)
            seen.append(progress())
    return max(after - before for before, after in itertools.pairwise(seen))


async def test_no_kind_of_work_of_a_connection_holds_the_loop(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    readings = itertools.count()
    monkeypatch.setattr(served.budgets.scheduler, "work_s", lambda: next(readings) * TURN_S_MAX / 20)

    client = await served.grpc(window_bytes=0)
    # The requests must arrive together, because a turn has one budget for waiting requests and another for those that arrive in it.
    frames = []
    with monkeypatch.context() as patched:
        patched.setattr(client, "send", lambda *more: frames.extend(more))
        for _ in range(60):
            client.start("Range", pb.RangeRequest(key=HELD))
    client.send(*frames)
    assert await most_per_turn(lambda: len(served.calls), 60) <= 10
    served.calls.pop().finish(pb.RangeResponse(kvs=[{"value": bytes(100_000)}] * 100), is_large=True)
    assert await most_per_turn(lambda: served.unsent_bytes, 10_000_000) <= 4_500_000
    client.close()
    assert await most_per_turn(lambda: served.cancelled_count, 59) <= 20


@pytest.mark.parametrize(("encoding", "count_max"), [("identity", 20), ("gzip", 1)])
async def test_only_a_few_streams_decode_their_requests_in_one_turn(
    served: Served, monkeypatch: pytest.MonkeyPatch, encoding: str, count_max: int
) -> None:
    monkeypatch.setattr(served.budgets.scheduler, "work_s", lambda: 0.0)
    client = await served.grpc()
    for _ in range(40):
        client.start("Watch", pb.WatchRequest(), grpc_encoding=encoding)
    await client.sync()
    receiving = [asyncio.create_task(call.receive()) for call in served.calls]

    assert await most_per_turn(lambda: sum(task.done() for task in receiving), 40) <= count_max


async def test_closing_the_port_ends_calls_with_unavailable_and_sends_goaway(served: Served) -> None:
    client, _, ended = await served.grpc(), await served.http(), []
    watch, unary = client.open("Watch"), client.start("Put", HELD_PUT)
    await client.sync()
    served.calls[0].peer.at_end.append(lambda: ended.append(served.cancelled_count))
    await served.port.close()

    assert (0, [2]) == (served.port.connection_count, ended)
    assert (ErrorCodes.NO_ERROR, unary) == (await client.closing_code(), client.goaway.last_stream_id)
    assert {(Code.UNAVAILABLE, "the node is stopping")} == {client.streams[stream_id].status for stream_id in (watch, unary)}
    assert b"" == await (await served.http()).rest()


async def test_a_call_that_ends_before_its_client_resets_the_stream_without_an_error(served: Served) -> None:
    client = await served.grpc()
    stream_id = client.open("Watch")
    (await served.next_call()).finish()
    client.send(DataFrame(stream_id, framed(b"")))
    await client.sync()

    assert (OK, ErrorCodes.NO_ERROR) == (client.streams[stream_id].status, client.streams[stream_id].reset)


async def test_calls_and_connections_leave_no_reference_cycles(served: Served) -> None:
    with no_reference_cycles():
        for make, _ in BAD_FRAMES.values():
            client = await served.grpc()
            client.send(make(client))
            await client.closing_code()
        client = await served.grpc()
        for method, data, headers, *_ in [*BAD_CALLS.values(), ("Range", framed(pb.RangeRequest(limit=9)), {})]:
            await client.end_of(client.start(method, data, **headers))
        client.open("LeaseKeepAlive"), client.open("Put")
        await client.sync()
        client.close()
        await until(lambda: served.port.connection_count == 0)
        served.finish_all()
        await served.pass_time(100)
