"""Floods and readers that never read, at the etcd port of a leader, cause no election and cost a bounded amount of memory."""

import asyncio
import gzip
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count, islice
from pathlib import Path

import hpack
import pytest

from quorate.cluster.etcd.messages import pb
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import running_cluster
from tests.support.etcd.transports import PREFACE, WINDOW_BYTES_MAX, RawGrpc, framed, open_connection, raw_frame, request_headers

CONNECTION_COUNT = 8
FLOOD_S = 4.0
"""Several election timeouts."""
START = PREFACE + raw_frame(4, 0, 0, b"\0\4" + WINDOW_BYTES_MAX.to_bytes(4)) + raw_frame(8, 0, 0, (2**30).to_bytes(4))
POST = b"POST /v3/%b HTTP/1.1\r\nHost: 127.0.0.1\r\n"


def calls(method: str, data: bytes, *, ends: bool = True, resets: bool = False) -> Iterator[bytes]:
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    block = encoder.encode(request_headers(method, grpc_encoding="gzip"))
    yield START
    for stream_id in count(1, 2):
        frames = [raw_frame(0, 0, stream_id, data[start : start + 16_384]) for start in range(0, len(data), 16_384)]
        last = raw_frame(3, 0, stream_id, bytes(4)) if resets else b""
        yield b"".join([raw_frame(1, 4, stream_id, block), *frames, raw_frame(0, ends, stream_id), last])


def repeated(start: bytes, unit: bytes) -> Iterator[bytes]:
    yield start
    while True:
        yield unit


def json_post(path: bytes, body: bytes) -> bytes:
    return POST % path + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


FLOODS: dict[str, tuple[Callable[[], Iterator[bytes]], int]] = {
    "resets": (lambda: calls("Put", framed(pb.PutRequest(key=b"a")), resets=True), 300),
    "pings": (lambda: repeated(START, raw_frame(6, 0, 0, bytes(8)) * 20), 100),
    "settings": (lambda: repeated(START, raw_frame(4, 0, 0, b"\0\4\0\0\0\1" * 2_000)), 100),
    "window updates": (lambda: repeated(START, raw_frame(8, 0, 0, b"\0\0\0\1") * 20), 100),
    "partial requests": (lambda: calls("Put", framed(bytes(2_000_000))[:60_000], ends=False), 500),
    "compressed transactions": (lambda: calls("Txn", framed(gzip.compress(b"\x12\x00" * 700_000), 1)), 200),
    "keep-alives": (lambda: calls("LeaseKeepAlive", framed(b"") * 13_000, ends=False), 500),
    "unread values": (lambda: calls("Range", framed(pb.RangeRequest(key=b"large", serializable=True))), 1_100),
    "JSON in chunks of one byte": (lambda: repeated(POST % b"kv/put" + b"Transfer-Encoding: chunked\r\n\r\n", b"1\r\n \r\n" * 50), 100),
    "JSON transactions": (lambda: repeated(b"", json_post(b"kv/txn", b'{"compare":[%b{}]}' % (b"{}," * 4_900))), 100),
    "unread JSON": (lambda: repeated(b"", json_post(b"kv/range", b'{"key":"bGFyZ2U="}')), 200),
}
"""The bytes of each flood, and the growth of the node in MiB that it may cause."""


async def flood(address: str, make: Callable[[], Iterator[bytes]]) -> None:
    """Sends as fast as the node reads, reads nothing, and connects again whenever the node closes the connection."""
    while True:
        (_, writer), parts = await open_connection(address), make()
        try:
            with suppress(ConnectionError):
                while True:
                    writer.write(b"".join(islice(parts, 50)))
                    await writer.drain()
                    await asyncio.sleep(0)
        finally:
            writer.transport.abort()


def peak_mib(cluster: LocalCluster, name: str) -> int:
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{cluster.pid(name)}/status").read_text())[1]) // 1024


def terms(cluster: LocalCluster) -> dict[str, int]:
    return {name: status.groups["default"].term for name, status in cluster.statuses().items()}


@pytest.mark.parametrize("kind", FLOODS)
async def test_a_flood_causes_no_election_and_costs_bounded_memory(tmp_path: Path, kind: str) -> None:
    make, growth_mib_max = FLOODS[kind]
    with running_cluster(tmp_path, etcd=True) as cluster:
        address = cluster.etcd_address(leader := cluster.wait_leader())
        client = await RawGrpc.connect(address)
        assert (0, "") == (await client.call("Put", pb.PutRequest(key=b"large", value=bytes(1_000_000)))).status
        terms_before, mib_before = terms(cluster), peak_mib(cluster, leader)
        floods = [asyncio.create_task(flood(address, make)) for _ in range(CONNECTION_COUNT)]
        try:
            loop = asyncio.get_running_loop()
            end_s = loop.time() + FLOOD_S
            while loop.time() < end_s:
                assert (0, "") == (await client.call("Range", pb.RangeRequest(key=b"a"))).status
            assert not any(task.done() for task in floods)
        finally:
            for task in floods:
                task.cancel()
            await asyncio.wait(floods)
            client.close()

        assert terms_before == terms(cluster)
        assert peak_mib(cluster, leader) - mib_before < growth_mib_max
