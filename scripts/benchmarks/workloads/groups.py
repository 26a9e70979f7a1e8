"""Measures a three-node cluster with 100 groups and with 1,000 groups, both idle and busy.

For each number of groups, the benchmark measures three phases:

- idle: The CPU time and the memory of all three nodes together, without any client.
- all groups: 256 puts of 100 bytes are in flight, each to a random group.
- one group: Large values are written to the default group, until the shared log has replaced its segments more than once. The entries of
  the other groups, which are now idle, must not make this expensive.

The bytes written per byte of load are the average of the nodes. One figure counts the records of the log. The other counts everything that
reaches the disk, including snapshots, the preparation of new segments, and the whole blocks that each sync writes. It is read from
the block device, so no other program should write to that device.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Iterator
from itertools import islice
from math import nan
from pathlib import Path
from random import Random
from typing import NamedTuple
from urllib.request import urlopen

import uvloop

from benchmarks.cluster import samples
from benchmarks.processes import BenchError, cores_used, resident_bytes
from benchmarks.run import Run
from benchmarks.workloads.idle import settle
from quorate import Client, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.testkit import closed_loop

TIMEOUT_S = 300
"""The timeout of every step. It only ends a run that hangs."""
KEY_COUNT = 100
KEY_BYTES = 16
SMALL_VALUE, SMALL_IN_FLIGHT = b"v" * 100, 256
LARGE_VALUE, LARGE_IN_FLIGHT = b"v" * (64 << 10), 16
SECTORS_WRITTEN_FIELD, SECTOR_BYTES = 6, 512
MIB = 1 << 20


class Totals(NamedTuple):
    """The counters of a cluster. Terms and revisions are summed over the groups, and bytes are averaged over the nodes."""

    terms: int
    revisions: int
    log_bytes: float
    disk_bytes: float


def totals(cluster: LocalCluster, groups: list[str]) -> Totals:
    pages = [metrics(cluster.http_address(name)) for name in cluster.names]
    statuses = [cluster.status(name, timeout_s=TIMEOUT_S) for name in cluster.names]
    return Totals(
        sum(max(status.groups[group].term for status in statuses) for group in groups),
        sum(max(status.groups[group].revision for status in statuses) for group in groups),
        sum(samples(page, ["quorate_log_written_bytes_total"]) for page in pages) / len(pages),
        written_bytes(cluster.directory.path) / len(pages),
    )


def metrics(address: str) -> str:
    with urlopen(f"http://{address}/metrics", timeout=TIMEOUT_S) as response:
        page: bytes = response.read()
    return page.decode()


def written_bytes(folder: Path) -> float:
    """Returns the number of bytes written to the block device that holds the folder, or NaN if there is no such device.

    The counters of the processes are of no use here, because they count a whole page cache folio for each small write.
    """
    device = folder.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(counters.read_text().split()[SECTORS_WRITTEN_FIELD]) * SECTOR_BYTES if counters.exists() else nan


def measure_idle(cluster: LocalCluster, count: int, seconds: float) -> None:
    pids = [cluster.pid(name) for name in cluster.names]
    settle(count)
    cores = sum(cores_used(pids, seconds))
    print(f"  idle: {cores:.1%} of one core, {sum(map(resident_bytes, pids)) / MIB:,.0f} MiB of memory")


def puts(clients: list[Client], value: bytes) -> Iterator[Awaitable[object]]:
    rng = Random(0)
    while True:
        yield rng.choice(clients).put(b"%0*d" % (KEY_BYTES, rng.randrange(KEY_COUNT)), value)


def report(what: str, driver: closed_loop.LoadDriver, value: bytes, before: Totals, after: Totals) -> None:
    latencies = driver.latencies_ms()
    if after.revisions - before.revisions != len(latencies):
        raise BenchError(f"{len(latencies)} writes were acknowledged, but the revisions advanced by {after.revisions - before.revisions}")
    load_bytes = len(latencies) * (KEY_BYTES + len(value))
    print(
        f"  {what}: {driver.rate():,.0f} writes per second, longest request {latencies[-1]:.0f} ms, "
        f"{after.terms - before.terms} leader changes, bytes written per byte of load: "
        f"{(after.log_bytes - before.log_bytes) / load_bytes:.2f} to the log, "
        f"{(after.disk_bytes - before.disk_bytes) / load_bytes:.2f} to disk"
    )


async def measure_busy(cluster: LocalCluster, groups: list[str], seconds: float, large_mib: int) -> None:
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        clients = [client.group(group) for group in groups]
        # The first write to a group finds its leader and opens a session.
        await closed_loop.measure((each.put("opened", "") for each in clients), SMALL_IN_FLIGHT)
        opened = await asyncio.to_thread(totals, cluster, groups)
        driver = await closed_loop.measure(puts(clients, SMALL_VALUE), SMALL_IN_FLIGHT, seconds, drain=True)
        spread = await asyncio.to_thread(totals, cluster, groups)
        report("all groups", driver, SMALL_VALUE, opened, spread)
        large = islice(puts([client], LARGE_VALUE), large_mib * MIB // len(LARGE_VALUE))
        driver = await closed_loop.measure(large, LARGE_IN_FLIGHT)
        report("one group", driver, LARGE_VALUE, spread, await asyncio.to_thread(totals, cluster, groups))


def measure(run: Run) -> None:
    options = run.options
    for count in options.counts:
        added, began = [f"g{number}" for number in range(1, count)], time.monotonic()
        cluster = run.cluster(f"groups-{count}", settings={"groups": added})
        print(f"{count:,} groups: ready after {time.monotonic() - began:.1f} s")
        measure_idle(cluster, count, options.secs)
        uvloop.run(measure_busy(cluster, [DEFAULT_GROUP, *added], options.secs, options.large_mib))
        cluster.kill()
