"""The JSON gateway of the etcd port: requests, streams, errors, and every bound of a connection."""

import asyncio
from base64 import b64encode

import aiohttp
import pytest

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport import gateway, resources
from quorate.cluster.etcd.transport.json_format import TEXT_BYTES_MAX
from tests.support.cycles import no_reference_cycles
from tests.support.etcd.transports import HELD, Served, served, serving
from tests.support.waiting import until

__all__ = ["served"]

PUT, KEEP_ALIVE, WATCH = "/v3/kv/put", "/v3/lease/keepalive", "/v3/watch"
KEY, ECHO = {"key": "YQ=="}, (200, {"prev_kv": {"key": "YQ=="}})
UPGRADE = {"verb": "GET", "Connection": "Upgrade", "Upgrade": "websocket", "Sec_WebSocket_Key": "a", "Sec_WebSocket_Version": 13}
REBOUND = {"Host": "rebound.example", "Origin": "http://rebound.example"}
HELD_KEY = {"key": b64encode(HELD).decode()}


def event(size_bytes: int, count: int = 1):
    return pb.WatchResponse(events=[{"kv": {"value": bytes(size_bytes)}}] * count)


async def test_every_prefix_and_content_type_is_served_on_one_connection(served: Served) -> None:
    client = await served.http()
    for prefix in ("/v3", "/v3beta", "/v3alpha"):
        assert ECHO == await client.call(f"{prefix}/kv/put", KEY, Content_Type="application/x-www-form-urlencoded")
    assert ("application/json", 1) == (client.headers["Content-Type"], served.port.connection_count)


async def test_large_requests_and_responses_arrive_whole(served: Served) -> None:
    client, value = await served.http(), b64encode(bytes(1_600_000)).decode()

    assert (200, {"prev_kv": {"value": value}}) == await client.call(PUT, {"value": value})
    assert (200, {"kvs": [KEY] * 1_000, "count": "1000"}) == await client.call("/v3/kv/range", KEY | {"limit": 1_000})
    await until(lambda: (served.received_bytes, served.unsent_bytes) == (0, 0))


async def test_pipelined_requests_upgrade_offers_and_expect_are_handled(served: Served) -> None:
    client = await served.http()
    for _ in range(50):
        client.start(PUT, KEY)
    assert [ECHO] * 50 == [await client.response() for _ in range(50)]

    client.start(PUT, Expect="100-continue")
    assert 100 == await client.status()
    client.send_chunk(b'{"key":"YQ=="}'), client.send_chunk(b"")
    assert ECHO == await client.response()
    assert ECHO == await client.call(PUT, KEY, Connection="Upgrade, HTTP2-Settings", Upgrade="h2c", HTTP2_Settings="")


async def test_get_and_head_requests_are_served_by_the_api(served: Served) -> None:
    client = await served.http()
    client.start("/version", b"", verb="HEAD")
    assert 200 == await client.status()
    found = await client.call("/health?verbose&exclude=a&exclude=b", b"", verb="GET", Host="load-balancer", User_Agent="Mozilla/5.0")
    assert (200, {"verbose": [""], "exclude": ["a", "b"]}) == found


async def test_a_client_that_is_not_a_browser_can_use_any_host_name(served: Served) -> None:
    client = await served.http()
    for host in ("etcd:2379", "etcd.example.com", "10.96.0.7"):
        assert ECHO == await client.call(PUT, KEY, Host=host)


async def test_a_stream_of_http_1_0_has_no_chunks_and_ends_with_its_connection(served: Served) -> None:
    client = await served.http()
    client.send(b'POST /v3/lease/keepalive HTTP/1.0\r\nContent-Length: 8\r\n\r\n{"ID":1}')

    assert (200, b'{"result":{"ID":"1"}}\n') == (await client.status(), await client.rest())


async def test_a_websocket_carries_the_requests_the_responses_and_the_error_of_a_stream(served: Served) -> None:
    url = f"http://{served.address}"
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(url + WATCH, origin=url, protocols=["Bearer", "a"], autoping=False) as socket,
    ):
        await socket.send_json({"create_request": {"key": "A" * 40_000}})
        call = await served.next_call()
        assert (b"a", [pb.WatchRequest(create_request={"key": bytes(30_000)})]) == (call.headers[b"authorization"], await call.receive())
        await served.pass_time(3_600)
        for count in (1, 10, 10_000):
            call.send(event(30, count), is_large=count > 1)
        await socket.ping(b"ping")
        assert [1, 10, 10_000] == [len((await socket.receive_json())["result"]["events"]) for _ in range(3)]
        assert b"ping" == (await socket.receive()).data
        call.fail(RpcError(*status.NO_LEADER))

        assert (14, aiohttp.WSMsgType.CLOSE) == ((await socket.receive_json())["error"]["grpc_code"], (await socket.receive()).type)


async def test_a_websocket_serves_a_unary_call_and_closing_one_cancels_its_call(served: Served) -> None:
    async with aiohttp.ClientSession(f"http://{served.address}") as session:
        async with session.ws_connect(PUT) as unary, session.ws_connect(WATCH) as watch:
            await unary.send_json(KEY)
            assert ECHO[1] == await unary.receive_json()

        assert (1_000, 1) == (watch.close_code, await until(lambda: served.cancelled_count))


async def test_an_invalid_websocket_frame_ends_the_call_with_a_reason(served: Served) -> None:
    with no_reference_cycles():
        client = await served.http()
        client.start(KEEP_ALIVE, b"", **UPGRADE)
        client.send(b"\x81\x02{}")  # The frame is not masked.

        assert 101 == await client.status() and b"frame is invalid" in await client.rest()
        await served.pass_time(100)


async def test_an_error_has_the_body_and_the_http_status_of_etcd(served: Served) -> None:
    client = await served.http()
    for code, http_status in {2: 500, 3: 400, 4: 504, 5: 404, 7: 403, 8: 429, 9: 412, 11: 400, 12: 501, 13: 500, 14: 503, 16: 401}.items():
        client.start(PUT, HELD_KEY)
        (await served.next_call()).fail(RpcError(Code(code), "why"))
        assert (http_status, {"error": "why", "message": "why", "code": code}) == await client.response()


BAD_REQUESTS = {
    "unknown path": ("/v2/keys", {}, {}, 404, "does not implement /v2/keys"),
    "unsupported method": ("/v3/cluster/member/add", {}, {}, 501, "quorate member"),
    "GET of a method": (PUT, b"", {"verb": "GET"}, 405, "takes POST"),
    "POST of the version": ("/version", b"", {}, 405, "takes GET"),
    "origin": (PUT, HELD_KEY, {"Origin": "http://127.0.0.1"}, 403, "Origin"),
    "DNS rebinding": (PUT, HELD_KEY, REBOUND, 403, "Origin"),
    "browser at an unknown host": (PUT, HELD_KEY, {"Host": "rebound.example", "User_Agent": "Mozilla/5.0"}, 403, "http.hosts"),
    "WebSocket of a page": (WATCH, b"", UPGRADE | {"Origin": "http://127.0.0.1:8000"}, 403, "Origin"),
    "WebSocket after DNS rebinding": (WATCH, b"", UPGRADE | REBOUND, 403, "http.hosts"),
    "old WebSocket": (WATCH, b"", UPGRADE | {"Sec_WebSocket_Version": 8}, 400, "Version: 13"),
    "invalid JSON": (PUT, b"{", {}, 400, "not a valid PutRequest"),
    "invalid timeout": (PUT, HELD_KEY, {"Grpc_Timeout": "soon"}, 400, "invalid grpc-timeout"),
    "announced as too large": (PUT, b"", {"Content_Length": TEXT_BYTES_MAX + 1}, 429, "larger than max"),
    "invalid JSON in a stream": (KEEP_ALIVE, b"x", {}, 400, "must be a JSON object"),
    "half a request in a stream": (KEEP_ALIVE, b'{"ID', {}, 400, "ended within a request"),
    "oversized header": (PUT, HELD_KEY, {"Padding": "x" * 25_000}, 400, "neither HTTP/1.1 nor gRPC"),
    "two lengths": (PUT, HELD_KEY, {"Transfer_Encoding": "chunked"}, 400, "both"),
    "not HTTP": (PUT, HELD_KEY, {"verb": "\x01"}, 400, "neither HTTP/1.1 nor gRPC"),
}


@pytest.mark.parametrize("case", BAD_REQUESTS)
async def test_a_bad_request_is_refused_with_a_reason(served: Served, case: str) -> None:
    path, body, options, http_status, text = BAD_REQUESTS[case]
    found_status, found = await (await served.http()).call(path, body, **options)

    assert http_status == found_status and text in found["message"]
    assert [] == served.calls


@pytest.mark.parametrize("path", [PUT, KEEP_ALIVE])
async def test_a_chunked_request_that_grows_too_large_is_refused(served: Served, path: str) -> None:
    client = await served.http()
    client.start(path)
    client.send_chunk(b'{"key":"' + b"A" * TEXT_BYTES_MAX)

    assert 429 == (await client.response())[0]


async def test_authorization_and_grpc_metadata_become_the_headers_of_the_call(served: Served) -> None:
    (await served.http()).start(PUT, HELD_KEY, Authorization="secret", Grpc_Metadata_HasLeader="true", Token="ignored")

    assert {b"authorization": b"secret", b"hasleader": b"true"} == (await served.next_call()).headers


async def test_a_stream_answers_each_request_while_its_body_stays_open(served: Served) -> None:
    client = await served.http()
    client.start(KEEP_ALIVE)
    client.send_chunk(b'{"ID":1} {"ID":"2"}\n{"I')
    assert 200 == await client.status()
    assert [{"result": {"ID": "1"}}, {"result": {"ID": "2"}}] == [await client.chunk(), await client.chunk()]
    client.send_chunk(b'D":3}')
    assert {"result": {"ID": "3"}} == await client.chunk()
    await served.pass_time(3_600)

    client.send_chunk(b"")
    assert None is await client.chunk()
    assert ECHO == await client.call(PUT, KEY)


async def test_each_response_of_a_stream_is_one_chunk_and_an_error_is_the_last(served: Served) -> None:
    client = await served.http()
    client.start(WATCH, {"progress_request": {}})
    call = await served.next_call()
    assert [[pb.WatchRequest(progress_request={})], []] == [await call.receive(), await call.receive()]
    call.send(event(1_000, 500), is_large=True)
    assert not call.has_room
    call.send(event(1))
    call.fail(RpcError(*status.NO_LEADER))

    assert 200 == await client.status()
    assert [500, 1] == [len((await client.chunk())["result"]["events"]) for _ in range(2)]
    error = {"grpc_code": 14, "http_code": 503, "message": "etcdserver: no leader", "http_status": "Service Unavailable"}
    assert [{"error": error}, None] == [await client.chunk(), await client.chunk()]


async def test_a_stream_that_fails_before_its_first_response_has_the_http_status_of_the_error(served: Served) -> None:
    client = await served.http()
    client.start(WATCH, {})
    (await served.next_call()).fail(RpcError(*status.INVALID_TOKEN))
    http_status, body = await client.response()

    assert (401, 16) == (http_status, body["error"]["grpc_code"])


async def test_a_deadline_cancels_the_call(served: Served) -> None:
    client = await served.http()
    client.start(PUT, HELD_KEY, Grpc_Timeout="2S")
    call = await served.next_call()
    await served.pass_time(1.9)
    assert call.is_open
    await served.pass_time(0.2)

    assert (504, 1) == ((await client.response())[0], served.cancelled_count)


async def test_a_call_counts_until_the_server_ends_it_although_its_client_has_left(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway, "CALLS_MAX", 1)
    leaving, client = await served.http(), await served.http()
    leaving.start(WATCH)
    call = await served.next_call()
    receiving = asyncio.create_task(call.receive())
    leaving.close()
    assert [] == await receiving
    await until(lambda: served.cancelled_count == 1)

    assert 429 == (await client.call(PUT, KEY))[0]
    call.finish()
    assert ECHO == await client.call(PUT, KEY)


STALLS = {
    "in the head": b"POST /v3/kv/put HTTP/1.1\r\n",
    "in the body": b"POST /v3/kv/put HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 5\r\n\r\n{",
    "in a request of a stream": b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 5\r\n\r\n{",
}


@pytest.mark.parametrize("stall", STALLS)
async def test_a_request_that_is_never_finished_closes_the_connection(served: Served, stall: str) -> None:
    client = await served.http()
    client.send(STALLS[stall])
    await until(lambda: served.received_bytes)
    for _ in range(5):
        await served.pass_time(0)
    await served.pass_time(29)
    assert 1 == served.port.connection_count
    await served.pass_time(2)

    await client.rest()
    await until(lambda: served.port.connection_count == 0)


async def test_an_idle_connection_is_closed_but_a_waiting_call_is_not(served: Served) -> None:
    idle, waiting = await served.http(), await served.http()
    waiting.start(PUT, HELD_KEY)
    call = await served.next_call()
    await idle.call(PUT, KEY)
    await served.pass_time(76)

    assert b"" == await idle.rest()
    call.finish(pb.PutResponse())
    assert (200, {}) == await waiting.response()


async def test_a_stream_that_the_server_does_not_read_stops_the_socket(served: Served) -> None:
    client = await served.http()
    client.start(WATCH)
    client.send_chunk(b"{}" * 2_000_000)
    call = await served.next_call()

    await until(lambda: not call.peer.transport.is_reading() and not call.peer._is_scheduled, "the server stops reading")
    assert served.received_bytes < 1_000_000
    assert resources.MESSAGES_PER_RECEIVE_MAX == len(await call.receive())
    call.peer.transport.abort()


async def test_a_slow_reader_is_paused_and_one_that_never_reads_is_closed(served: Served) -> None:
    client = await served.http()
    client.start(WATCH, {})
    call, has_room = await served.next_call(), asyncio.Event()

    async def fill() -> None:
        for _ in range(20):
            call.send(event(50_000))
        await until(lambda: call.peer.transport.get_write_buffer_size() > 65_536, "the socket is full")
        assert not call.has_room

    await fill()
    call.when_room(has_room.set)
    await served.pass_time(59)
    await client.status()
    for _ in range(20):
        await client.chunk()
    await until(has_room.is_set)
    await served.pass_time(3_600)
    await fill()

    async def is_closed() -> bool:
        await served.pass_time(61)
        return served.port.connection_count == 0

    await until(is_closed)
    assert 1 == served.cancelled_count


async def test_the_budgets_of_the_port_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "CONNECTION_UNSENT_BYTES_MAX", 10_000)
    async with serving() as served:
        served.budgets.received.bytes_max = 50_000
        greedy, client = await served.http(), await served.http()
        greedy.start(PUT, b" " * 45_000, Content_Length=99_999)
        await until(lambda: served.received_bytes > 45_000 and any(getattr(peer, "_call", None) for peer in served.port._peers))
        for path, body in [(PUT, {"key": "A" * 12_000}), ("/v3/kv/range", KEY | {"limit": 1_000})]:
            http_status, error = await client.call(path, body)
            assert 429 == http_status and "may have taken effect" in error["message"]

        assert b"holds too many bytes of requests" in await greedy.rest()


@pytest.mark.interpreted("patches Scheduler.end_s")
async def test_a_body_that_is_parsed_in_several_turns_is_charged_once(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    ends_s = iter([0])  # Only the first turn runs out of time.
    monkeypatch.setattr(served.budgets.scheduler, "end_s", lambda: next(ends_s, resources.NEVER))
    served.budgets.received.bytes_max = 50_000

    assert ECHO == await (await served.http()).call(PUT, b'{"key": "YQ=="}'.rjust(45_000))


async def test_closing_the_port_ends_calls_with_unavailable(served: Served) -> None:
    unary, stream, idle = await served.http(), await served.http(), await served.http()
    await idle.call(PUT, KEY)
    stream.start(WATCH, {})
    (await served.next_call()).send(event(1))
    unary.start(PUT, HELD_KEY)
    await served.next_call(), await stream.status(), await stream.chunk()
    await served.port.close()

    assert (503, 14) == ((await unary.response())[0], (await stream.chunk())["error"]["grpc_code"])
    assert (2, 0) == (served.cancelled_count, served.port.connection_count)


async def test_calls_and_connections_leave_no_reference_cycles(served: Served) -> None:
    with no_reference_cycles():
        good = [(PUT, KEY, {"Grpc_Timeout": "1S"}), ("/v3/kv/range", {"limit": 500}, {}), (PUT, KEY, {"Connection": "close"})]
        for path, body, options, *_ in [*BAD_REQUESTS.values(), *good]:
            await (await served.http()).call(path, body, **options)
        for data in STALLS.values():
            (await served.http()).send(data)
        (await served.http()).start(WATCH, {})
        (await served.next_call()).send(event(1))
        await served.pass_time(0)
        while served.closers:
            served.closers.pop()()
        await until(lambda: served.port.connection_count == 0 and len(asyncio.all_tasks()) == 1)
        assert not any(timer.callback for _, _, timer in served.clock._timers)
        await served.pass_time(100)
