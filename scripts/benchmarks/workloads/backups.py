"""Measures how much a backup reduces the throughput of a fully loaded cluster, and how long a restore takes.

The load alternates every second between two identical three-node clusters, so that a slowdown of the machine affects both. One cluster is
backed up with `quorate backup FILE`, which also verifies the backup. That command is suspended while the other cluster is under load. The
clusters swap roles for each backup.

The restore time covers running `quorate restore` for all nodes in parallel, starting the nodes, and completing the first write.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from asyncio.subprocess import Process
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from random import randrange
from statistics import mean

import uvloop

from benchmarks.processes import BenchError, cpu_seconds
from benchmarks.run import Run
from quorate import Client, connect
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.local import LocalCluster
from quorate.testkit import closed_loop

VALUE = b"v" * 100
IN_FLIGHT = 64
BATCH = 500
"""The number of keys per transaction during the initial load."""
TIMEOUT_S = 120
TURN_S = 1.0


def cpu_s(cluster: LocalCluster) -> float:
    return sum(os.times()[:4]) + sum(cpu_seconds(cluster.pid(name)) for name in cluster.names)


def key(number: int) -> bytes:
    return b"key/%012d" % number


async def start(*arguments: str | Path) -> Process:
    return await asyncio.create_subprocess_exec(Path(sys.executable).with_name("quorate"), *arguments, stdout=asyncio.subprocess.DEVNULL)


async def check(command: Process) -> None:
    if await command.wait():
        raise BenchError(f"a `quorate` command in the backup benchmark exited with code {command.returncode}; see its output above")


async def quorate(*arguments: str | Path) -> None:
    await check(await start(*arguments))


async def fill(client: Client, key_count: int) -> None:
    for first in range(0, key_count, BATCH):
        puts = [commands.put(key(number), VALUE) for number in range(first, min(first + BATCH, key_count))]
        decoding.decode_transaction(await client.propose(commands.encode(commands.transaction([], puts)), timeout=TIMEOUT_S))


async def turn(client: Client, key_count: int) -> float:
    """Writes random keys for `TURN_S` seconds and returns the number of writes per second."""
    puts = iter(lambda: client.put(key(randrange(key_count)), VALUE), None)
    return (await closed_loop.measure(puts, IN_FLIGHT, TURN_S, drain=True)).rate()


@contextmanager
def stopped(command: Process) -> Iterator[None]:
    def send(number: signal.Signals) -> None:
        with suppress(ProcessLookupError):  # The process may already have exited.
            command.send_signal(number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


async def back_up(clusters: list[LocalCluster], file: Path, options: argparse.Namespace) -> None:
    async with AsyncExitStack() as opened:
        clients = [await opened.enter_async_context(connect(cluster.endpoints, timeout=TIMEOUT_S)) for cluster in clusters]
        await asyncio.gather(*(fill(client, options.count) for client in clients))
        began = time.monotonic()
        await quorate("backup", file, "--endpoints", clusters[0].endpoints)
        print(f"backup of {options.count:,} keys without load: {time.monotonic() - began:.1f} s")
        costs = []
        for number in range(options.rounds):
            chosen, during, alone = number % 2, [], []
            command = await start("backup", f"{file}.{number}", "--endpoints", clusters[chosen].endpoints)
            while command.returncode is None:
                during.append(await turn(clients[chosen], options.count))
                with stopped(command):
                    alone.append(await turn(clients[1 - chosen], options.count))
            await check(command)
            costs.append(1 - mean(during) / mean(alone))
            print(
                f"writes per second: {mean(alone):,.0f} without a backup, {mean(during):,.0f} during a backup of "
                f"{len(during) * TURN_S:.0f} s"
            )
    print(f"a backup costs {mean(costs):.1%} of the throughput")


async def restore(cluster: LocalCluster, file: Path, key_count: int) -> None:
    began, began_cpu_s = time.monotonic(), sum(os.times()[:4])
    await asyncio.gather(*(quorate("restore", file, "--config", cluster.directory.config_path(name)) for name in cluster.names))
    restored_s = time.monotonic() - began
    cluster.start()
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await client.put(key(0), VALUE)
        serving_s = time.monotonic() - began
        assert key_count == (await client.range(limit=1)).total
    print(f"restored {key_count:,} keys in {restored_s:.1f} s; the cluster served requests after {serving_s:.1f} s")
    print(f"the restore used {cpu_s(cluster) - began_cpu_s:.1f} s of CPU time")


def measure(run: Run) -> None:
    # A snapshot would still be running while the other cluster is measured.
    clusters = [run.cluster(name, settings={"log": {"snapshot_mib": 4096}}) for name in ("one", "two")]
    uvloop.run(back_up(clusters, run.data / "backup", run.options))
    new = run.cluster("new")  # Starting the nodes writes their configuration files.
    for cluster in (*clusters, new):
        cluster.kill()
    for name in new.names:
        new.wipe(name)
    uvloop.run(restore(new, run.data / "backup", run.options.count))
