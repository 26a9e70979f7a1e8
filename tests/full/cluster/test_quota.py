"""The storage quota on real nodes: with a real memory limit, beside the previous release, and against the memory that keys really take."""

import asyncio
import re
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path

import pytest

from quorate import ChangeRefused, Client, Overloaded, connect, embedded
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.local import LocalCluster
from tests.support.cluster.pages import fetch
from tests.support.cluster.processes import STEADY, follower, running_cluster, wait_complete
from tests.support.shell import QUORATE, shell
from tests.support.waiting import PATIENCE_S, until

MIB = 1 << 20
VALUE = bytes(100_000)
WRITERS = 200
GRANT = commands.encode(commands.lease_grant(3_600_000))
"""The leases of `Client.lease` would end with the client."""


def with_400_mib(config: Path) -> list[str]:
    return ["prlimit", f"--as={400 * MIB}", *QUORATE.split(), "node", "--config", str(config), "--until-stdin-closes"]


async def fill(client: Client) -> list[str]:
    """Writes concurrently until the quota refuses it, and returns the keys."""
    numbers, keys = count(), []

    async def writer() -> None:
        with pytest.raises(Overloaded, match="storage quota is exceeded"):
            while (number := next(numbers)) < 5_000:
                await client.put(f"cache/{number}", VALUE)
                keys.append(f"cache/{number}")

    await asyncio.gather(*(writer() for _ in range(WRITERS)))
    return keys


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
async def test_nodes_with_little_memory_survive_a_full_store_with_snapshots_and_restarts(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path / "cluster", engine=engine, settings=STEADY, command=with_400_mib) as cluster:
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            keys = await fill(client)
            assert 67 * MIB < len(keys) * len(VALUE) < 69 * MIB
            assert "is exceeded (68." in shell(cluster, f"{QUORATE} status").stdout
            assert "quorate_store_quota_exceeded 1.0" in fetch(cluster, cluster.wait_leader(), "/metrics")
            refused = shell(cluster, f"{QUORATE} put small 1")
            assert refused.returncode and "next: `quorate status` shows the size of the store" in refused.stderr

            behind = follower(cluster)
            cluster.kill(behind)
            await asyncio.gather(*(client.delete(keys.pop()) for _ in range(50)))
            for _ in range(3):
                await asyncio.gather(*(client.put(key, VALUE) for key in keys[:WRITERS]))
            revision = (await client.put("small", "1")).revision
            cluster.start(behind)
            cluster.wait_ready(timeout_s=PATIENCE_S)
            await until(lambda: cluster.status(behind).groups["default"].revision == revision, "it has caught up", blocking=True)
            assert "snapshot restored" in cluster.log_path(behind).read_text()

            cluster.kill()
            cluster.start()
            wait_complete(cluster)
            assert len(keys) + 1 == (await client.range(count_only=True)).total
        assert not [name for name in cluster.names if "MemoryError" in cluster.log_path(name).read_text()]


async def test_a_connection_keeps_no_memory_of_its_large_requests(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=1, command=with_400_mib) as cluster:
        async with AsyncExitStack() as clients:
            for _ in range(400):
                client = await clients.enter_async_context(connect(cluster.endpoints, timeout=PATIENCE_S))
                await client.put("key", bytes(MIB))
            assert 400 == (await client.get("key")).version
        assert "MemoryError" not in cluster.log_path("n1").read_text()


async def test_an_embedded_node_has_a_quota(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with embedded(tmp_path, timeout=PATIENCE_S, quota_mib=1) as client:
        assert 11 == len(await fill(client))
    assert "storage quota exceeded" in caplog.text


async def takes_snapshot(client: Client) -> bool:
    try:
        return bool(await client.snapshot())
    except ChangeRefused:
        return False


def resident_bytes(cluster: LocalCluster) -> int:
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{cluster.pid('n1')}/status").read_text())[1]) << 10


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "key_count", "is_leased"),
    [
        (20, 10, 500_000, False),
        (50, 100, 300_000, False),
        (50, 100, 200_000, True),
        (50, 1_000, 100_000, False),
        (50, 10_000, 10_000, False),
    ],
)
async def test_the_quota_counts_about_what_keys_take(
    tmp_path: Path, key_bytes: int, value_bytes: int, key_count: int, is_leased: bool
) -> None:
    """Prints a row of the table in docs/reference/benchmarks.md: how much resident memory a node needs for these keys."""
    with running_cluster(tmp_path / "cluster", nodes=1, settings={"log": {"segment_mib": 1}}) as cluster:
        empty_bytes = resident_bytes(cluster)
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            lease = 0
            for first in range(0, key_count, 100):
                if is_leased and not first % 1_000:
                    lease = decoding.decode_lease_grant(await client.propose(GRANT, timeout=PATIENCE_S)).id
                keys = [str(number).zfill(key_bytes) for number in range(first, first + 100)]
                written = await client.transaction([], [commands.put(key, bytes(value_bytes), lease=lease) for key in keys])
            await client.compact(written.revision)
            await until(lambda: takes_snapshot(client), "no other snapshot is being taken")
        cluster.restart()
        wait_complete(cluster)
        counted, resident = cluster.status("n1").store_bytes / key_count, (resident_bytes(cluster) - empty_bytes) / key_count

    value = f"{value_bytes:,}{', on a lease' if is_leased else ''}"
    print(f"| {key_bytes} | {value} | {counted:,.0f} | {resident:,.0f} | {1024 * MIB / counted:,.0f} |")
    assert 0.8 < counted / resident < 1.25
