"""Whatever bytes arrive at the etcd port, it raises no exception, logs nothing, releases its memory and serves the next client."""

import gzip
from random import Random

import hpack
import pytest

from quorate.cluster.etcd.messages import METHODS, pb
from quorate.cluster.etcd.transport.json_format import to_json
from tests.support.cycles import no_reference_cycles
from tests.support.etcd.fuzzing import damaged, random_message
from tests.support.etcd.transports import PREFACE, Served, framed, raw_frame, request_headers, served
from tests.support.waiting import until

__all__ = ["served"]

NAMES = "Put", "Range", "Txn", "LeaseKeepAlive", "Watch"


def sometimes_damaged(random: Random, data: bytes, share: float) -> bytes:
    return damaged(random, data) if random.random() < share else data


def grpc_traffic(random: Random) -> list[bytes]:
    encoder, frames = hpack.Encoder(), [(4, 0, 0, b"\0\4" + random.choice([0, 9, 65_535]).to_bytes(4))]
    encoder.header_table_size = random.choice([0, 4_096])
    for stream_id in range(1, 11, 2):
        method, timeout = METHODS[random.choice(NAMES)], random.choice(["1n", "1S"])
        frames.append((1, 4, stream_id, encoder.encode(request_headers(method.name, grpc_timeout=timeout, grpc_encoding="gzip"))))
        data = b""
        for _ in range(random.randrange(4) if method.streams_requests else 1):
            message = sometimes_damaged(random, random_message(random, method.request).SerializeToString(), 0.3)
            data += framed(gzip.compress(message, mtime=0), 1) if random.random() < 0.2 else framed(message)
        data, cut = sometimes_damaged(random, data, 0.2), random.randrange(12)
        frames += [(0, 0, stream_id, data[:cut]), (0, random.randrange(2), stream_id, data[cut:])]
        earlier = random.randrange(1, stream_id + 1, 2)
        others = [(3, 0, earlier, bytes(4)), (8, 0, earlier, random.choice([b"\0\0\0\5", b"\x7f\xff\xff\xff"])), (0, 1, earlier, b"")]
        anything = random.randrange(20), random.randrange(64), random.choice([0, earlier]), random.randbytes(random.choice([0, 4, 5, 8]))
        frames += random.sample([*others, *others, frames[0], anything], random.randrange(3))
    return [PREFACE, *(sometimes_damaged(random, raw_frame(*frame), 0.03) for frame in frames)]


def json_traffic(random: Random) -> list[bytes]:
    parts = []
    for _ in range(3):
        method = METHODS[random.choice(NAMES)]
        texts = [
            sometimes_damaged(random, to_json(random_message(random, method.request)), 0.3) for _ in range(1 + method.streams_requests)
        ]
        parts.append(b"POST /v3/%b HTTP/1.%d\r\nHost: 127.0.0.1\r\n" % (method.json_paths[0].encode(), random.random() < 0.9))
        parts += random.choice([[], [], [b"Grpc-Timeout: 1S\r\n"], [b"Expect: 100-continue\r\n"], [b"Content-Encoding: gzip\r\n"]])
        if random.random() < 0.5:
            parts += [b"Content-Length: %d\r\n\r\n" % sum(map(len, texts)), *texts]
        else:
            parts += [b"Transfer-Encoding: chunked\r\n\r\n", *(b"%x\r\n%b\r\n" % (len(text), text) for text in [*texts, b""])]
    return [sometimes_damaged(random, part, 0.1) for part in parts]


def websocket_traffic(random: Random) -> list[bytes]:
    method = METHODS[random.choice(NAMES)]
    head = b"GET /v3/%b HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a\r\nSec-WebSocket-Version: 13\r\n\r\n"
    parts = [head % method.json_paths[0].encode()]
    for _ in range(5):
        text = sometimes_damaged(random, to_json(random_message(random, method.request)), 0.2)[:60_000]
        size = bytes([0x80 | len(text)]) if len(text) < 126 else b"\xfe" + len(text).to_bytes(2)
        parts.append(bytes([random.choice(b"\x81\x81\x81\x82\x01\x80\x88\x89\x8a")]) + size + bytes(4) + text)
    return [sometimes_damaged(random, part, 0.1) for part in parts]


@pytest.mark.parametrize("traffic", [grpc_traffic, json_traffic, websocket_traffic])
@pytest.mark.parametrize(("seed", "count"), [(0, 15), *(pytest.param(seed, 700, marks=pytest.mark.full) for seed in (1, 2))])
async def test_damaged_traffic_does_no_harm(served: Served, traffic, seed: int, count: int) -> None:
    random = Random(seed)
    with no_reference_cycles():
        for _ in range(count):
            client = await served.http()
            for part in traffic(random):
                client.send(part)
                if random.random() < 0.4:
                    await served.pass_time(random.choice([0, 0, 0, 0, 2, 2, 31]))
                if random.random() < 0.2:
                    served.finish_all()
            await served.pass_time(0)
            served.closers.pop()()
            await until(lambda: served.port.connection_count == 0)
            served.finish_all()
            assert (0, 0) == (served.received_bytes, served.unsent_bytes)

    assert (0, "") == (await (await served.grpc()).call("Put", pb.PutRequest())).status
    assert (200, {"prev_kv": {}}) == await (await served.http()).call("/v3/kv/put", {})
    await until(lambda: served.port._gateway.call_count == 0)
