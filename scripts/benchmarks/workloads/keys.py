"""Measures a three-node cluster that holds ten million keys, and verifies all of its data afterwards.

The keys have 16 bytes and the values 100 bytes. They are loaded by generating a backup and restoring it, which is much faster than writing
them. The benchmark then measures the following, in this order:

- the time for a killed follower to become ready again, and its resident memory per key, excluding the memory of an empty node
- the longest request under load, first without a snapshot and then while the leader takes one
- the time for a fourth member to receive the data under the same load and become a ready voter

The load keeps 64 puts in flight. Half of them replace a random key, and the others create a key at a random position. Finally, the new
member becomes the leader, and every key is read from it and compared with the last acknowledged write.

The full size needs about 14 GiB of memory and 12 GiB of space in the temporary directory.
"""

import asyncio
import gc
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from time import perf_counter, sleep

import uvloop

from benchmarks.processes import BenchError, resident_bytes
from benchmarks.run import Run
from quorate import Client, connect
from quorate.clock import unix_ms
from quorate.cluster.kv import slices, snapshot
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import make_record, pack
from quorate.cluster.local import LocalCluster
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.backups import BackupHeader, BackupWriter, GroupHeader
from quorate.testkit import closed_loop

IN_FLIGHT = 64
TIMEOUT_S = 1_800
"""The timeout of every step. It only ends a run that hangs."""
QUOTA_BYTES_PER_KEY = 512
"""The storage quota per key, which is about twice the size of the data. The default quota assumes that more memory is available."""
QUOTA_MIB_MIN = 512
POLL_S = 0.1
MIB = 1 << 20

Writes = dict[int, int]
"""The serial number of the last acknowledged write to each key, by the key's number."""


def key(number: int) -> bytes:
    """Returns the key with the given number. The backup contains the even numbers, so an odd number is a new key."""
    return b"key/%012d" % number


def value(number: int, serial: int = 0) -> bytes:
    return b"%050d%050d" % (number, serial)


class GeneratedKeys(KeyValueMachine):
    """A key-value state machine whose snapshot contains generated keys, which it never holds in memory."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self._count = count

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return self._encode

    def _encode(self) -> Iterator[bytes]:
        yield pack((snapshot.VERSION, self._count, self._count))
        for first in range(0, self._count, slices.SLICE_ITEMS):
            items: list[bytes] = []
            for position in range(first, min(first + slices.SLICE_ITEMS, self._count)):
                items += key(2 * position), make_record(value(2 * position), position + 1, None, 0)
            yield pack((snapshot.KEYS, items))
        yield pack((snapshot.END, self._count))


def load(cluster: LocalCluster, count: int) -> None:
    """Replaces the data of a stopped cluster with `count` keys, and starts the cluster."""
    backup = cluster.directory.path / "backup"
    with backup.open("wb") as file:
        writer = BackupWriter(file.write, BackupHeader("generated", "raft", "n1", "", unix_ms(), is_of_disk=False))
        writer.write_group(GroupHeader(DEFAULT_GROUP, "keyvalue", count, 1), GroupMachine(GeneratedKeys(count)).freeze()())
        writer.finish()
    restores = []
    for name in cluster.names:
        cluster.wipe(name)
        command = Path(sys.executable).with_name("quorate"), "restore", backup, "--config", cluster.directory.config_path(name)
        restores.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    if {restore.wait() for restore in restores} != {0}:
        raise BenchError("`quorate restore` failed; see its output above")
    backup.unlink()
    cluster.start()
    cluster.wait_ready(timeout_s=TIMEOUT_S)


def restart_follower(cluster: LocalCluster, count: int, empty_bytes: int) -> None:
    leader = cluster.wait_leader()
    follower = next(name for name in cluster.names if name != leader)
    cluster.kill(follower)
    began = perf_counter()
    cluster.start(follower)
    cluster.wait_ready(follower, timeout_s=TIMEOUT_S)
    print(f"restart of a follower: {perf_counter() - began:.1f} s")
    resident = resident_bytes(cluster.pid(follower))
    print(f"memory per key: {(resident - empty_bytes) / count:.0f} bytes ({resident / MIB:,.0f} MiB per node)")


class Load:
    """Writes random keys and remembers the acknowledged writes."""

    def __init__(self, client: Client, count: int) -> None:
        self.writes: Writes = {}
        self._client = client
        self._count = count
        self._rng = Random(0)

    def _puts(self, lane: int) -> Iterator[Awaitable[object]]:
        """Yields the puts of one request loop. No two loops write the same key, so the order of the writes to a key is known."""
        while True:
            number = self._rng.randrange(lane, 2 * self._count, IN_FLIGHT)
            serial = self.writes[number] = self.writes.get(number, 0) + 1
            yield self._client.put(key(number), value(number, serial))

    @asynccontextmanager
    async def during(self, what: str) -> AsyncIterator[None]:
        """Keeps the load running for the duration of the `async with` block, and then prints the results. A failed put ends the run."""
        driver = closed_loop.LoadDriver()
        async with driver.running(driver.repeat(self._puts(lane)) for lane in range(IN_FLIGHT)):
            driver.begin_measuring()
            yield
            await driver.stop()
            driver.end_measuring()
        latencies = driver.latencies_ms()
        print(
            f"{what}: {driver.measured_s:.1f} s, {driver.rate():,.0f} writes per second, "
            f"99th percentile {latencies[len(latencies) * 99 // 100]:.1f} ms, longest request {latencies[-1]:.0f} ms"
        )


async def verify(client: Client, count: int, writes: Writes) -> None:
    """Reads all keys, and exits with an error unless they are exactly the restored keys with the acknowledged writes applied."""
    expected = (number for number in range(2 * count) if not number % 2 or number in writes)
    found = 0
    async for item in client.scan():
        number = next(expected, -1)
        if item.key != key(number) or item.value != value(number, writes.get(number, 0)):
            raise BenchError(f"expected {key(number)!r} after {writes.get(number, 0)} writes, got {item}")
        found += 1
    if (missing := next(expected, None)) is not None:
        raise BenchError(f"{key(missing)!r} is missing")
    print(f"verified {found:,} keys on the new member, including {sum(writes.values()):,} acknowledged writes")


async def measure_under_load(cluster: LocalCluster, count: int, seconds: float) -> None:
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client, connect(cluster.endpoints, timeout=TIMEOUT_S) as operator:
        load, leader = Load(client, count), cluster.wait_leader()
        first_term = cluster.status(leader).groups[DEFAULT_GROUP].term
        await client.delete(key(1))  # This opens the session, which is not part of the measurement.
        async with load.during("without a snapshot"):
            await asyncio.sleep(seconds)
        async with load.during("snapshot on the leader"):
            await operator.snapshot(leader)

        new = cluster.add_node()
        cluster.start(new)
        record = cluster.record.nodes[new]
        wait_until_listening(cluster, new)
        async with load.during("catch-up of a new member"):
            await operator.add_member(new, peer_address=record.peer, client_address=record.client)
            await asyncio.to_thread(cluster.wait_ready, new, timeout_s=TIMEOUT_S)
        print(f"elections under load: {cluster.status(leader).groups[DEFAULT_GROUP].term - first_term}")
        await operator.transfer_leadership(to=new)
        await verify(client, count, load.writes)


def wait_until_listening(cluster: LocalCluster, name: str) -> None:
    while cluster.statuses()[name] is None:
        if cluster.exit_code(name) is not None:
            raise BenchError(f"{name} exited:\n{cluster.log_path(name).read_text()}")
        sleep(POLL_S)


def measure(run: Run) -> None:
    if (count := run.options.count) < IN_FLIGHT:
        raise BenchError(f"--count must be at least {IN_FLIGHT}, got {count}")
    gc.disable()  # A collection in this process would be measured as a slow request.
    cluster = run.cluster(settings={"store": {"quota_mib": max(QUOTA_MIB_MIN, count * QUOTA_BYTES_PER_KEY // MIB)}})
    empty_bytes = resident_bytes(cluster.pid("n1"))
    cluster.kill()
    began = perf_counter()
    load(cluster, count)
    print(f"generated and restored {count:,} keys: {perf_counter() - began:.1f} s")
    restart_follower(cluster, count, empty_bytes)
    uvloop.run(measure_under_load(cluster, count, run.options.secs))
