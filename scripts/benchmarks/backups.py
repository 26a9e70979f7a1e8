"""What a backup costs a cluster under full load, and how soon a restored cluster serves.

    python -m scripts.benchmarks.backups [--keys 1000000] [--rounds 1]

Three nodes, the load and the commands run on this machine. A backup is the whole command `quorate backup FILE`, with its verification;
the load runs alone before and after each. A restore is `quorate restore` for all nodes at once, their start, and the first write.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

import uvloop

from quorate import Client, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.service import commands
from scripts.benchmarks.processes import cpu_seconds

VALUE = b"v" * 100
IN_FLIGHT = 64
BATCH = 500
"""Keys that one transaction writes at the start."""
TIMEOUT_S = 120


class Period(NamedTuple):
    writes: int
    seconds: float
    cpu_s: float
    """Of the nodes, the load and the command together: other work on the machine changes it less than the seconds."""


def cpu_s(cluster: LocalCluster) -> float:
    return sum(os.times()[:4]) + sum(cpu_seconds(cluster.pid(name)) for name in cluster.names)


def key(number: int) -> bytes:
    return b"key/%012d" % number


async def quorate(*arguments: str | Path) -> None:
    process = await asyncio.create_subprocess_exec(Path(sys.executable).with_name("quorate"), *arguments, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit(f"quorate {arguments[0]} ended with {process.returncode}")


async def fill(client: Client, key_count: int) -> None:
    for first in range(0, key_count, BATCH):
        puts = [commands.put(key(number), VALUE) for number in range(first, min(first + BATCH, key_count))]
        commands.decode_transaction(await client.propose(commands.encode(commands.transaction([], puts)), timeout=TIMEOUT_S))


async def write_during(cluster: LocalCluster, client: Client, key_count: int, work: Awaitable[None]) -> Period:
    began_cpu_s = cpu_s(cluster)
    rng, began, working = Random(), time.monotonic(), asyncio.ensure_future(work)

    async def write() -> int:
        count = 0
        while not working.done():
            await client.put(key(rng.randrange(key_count)), VALUE)
            count += 1
        return count

    counts = await asyncio.gather(*(write() for _ in range(IN_FLIGHT)))
    await working
    return Period(sum(counts), time.monotonic() - began, cpu_s(cluster) - began_cpu_s)


def rate(periods: list[Period]) -> float:
    return sum(each.writes for each in periods) / sum(each.seconds for each in periods)


async def back_up(cluster: LocalCluster, file: Path, options: argparse.Namespace) -> None:
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await fill(client, options.keys)
        began = time.monotonic()
        await quorate("backup", file, "--endpoints", cluster.endpoints)
        print(f"backup of {options.keys:,} keys without load: {time.monotonic() - began:.1f} s")
        loaded = partial(write_during, cluster, client, options.keys)
        alone = [await loaded(asyncio.sleep(options.seconds))]
        during = []
        for number in range(options.rounds):
            during.append(await loaded(quorate("backup", f"{file}.{number}", "--endpoints", cluster.endpoints)))
            alone.append(await loaded(asyncio.sleep(options.seconds)))
    for name, periods in (("alone", alone), ("during a backup", during)):
        each = ", ".join(
            f"{count / seconds:,.0f} for {seconds:.0f} s at {cpu / count * 1e6:.0f} µs of CPU" for count, seconds, cpu in periods
        )
        print(f"writes a second {name}: {rate(periods):,.0f} ({each})")
    print(f"a backup costs {1 - rate(during) / rate(alone):.1%} of the throughput")


async def restore(cluster: LocalCluster, file: Path, key_count: int) -> None:
    began, began_cpu_s = time.monotonic(), sum(os.times()[:4])
    await asyncio.gather(*(quorate("restore", file, "--config", cluster.directory.config_path(name)) for name in cluster.names))
    restored_s = time.monotonic() - began
    cluster.start()
    async with connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await client.put(key(0), VALUE)
        serving_s = time.monotonic() - began
        assert key_count == (await client.range(limit=1)).total
    print(f"{key_count:,} keys are restored after {restored_s:.1f} s, and serve after {serving_s:.1f} s")
    print(f"that took {cpu_s(cluster) - began_cpu_s:.1f} s of CPU")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=1, help="backups under load")
    parser.add_argument("--seconds", type=float, default=12, help="of load alone, before and after each")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "backup")
        with LocalCluster.create(Path(folder, "old")) as old:
            old.configure_all({"log": {"snapshot_mib": 4096}})  # one a minute would fall into one of the periods by chance
            old.start()
            old.wait_ready()
            uvloop.run(back_up(old, file, options))
        with LocalCluster.create(Path(folder, "new")) as new:
            new.start()  # which writes the settings
            new.kill()
            for name in new.names:
                new.wipe(name)
            uvloop.run(restore(new, file, options.keys))


if __name__ == "__main__":
    main()
