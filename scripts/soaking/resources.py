"""Measures the resources of the nodes and of the application, and decides whether they have levelled off.

Usage is growing if both its median and its minimum rise from the third quarter of the run to the last. Usage that rises and falls, such as
the size of a log, therefore passes, and a peak cannot hide growth. The first half is left out, because outcomes are retained for an hour.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import aiohttp

from quorate.cluster.local import LocalCluster
from quorate.testkit import demo
from quorate.testkit.chaos.source_facts import sample_process

JUDGED_MINUTES_MIN = 120
NOISE = {"memory_mib": 2.0, "disk_mib": 2.0, "files": 2.0, "tasks": 2.0}
"""The increase that does not count as growth. The allocator, for example, takes memory in steps of 1 MiB."""

Usage = dict[str, dict[str, float]]
"""The amount of each resource, by process."""


class Sample(NamedTuple):
    minutes: float
    usage: Usage


async def measure(cluster: LocalCluster, application_pid: int, application_task_count: int) -> Usage:
    usage: Usage = {"application": _of_process(application_pid) | {"tasks": application_task_count}}
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for name in cluster.names:
            async with http.get(f"http://{cluster.http_address(name)}/metrics") as response:
                (tasks,) = re.findall(r"^quorate_loop_tasks (.+)$", await response.text(), re.MULTILINE)
            disk_mib = await asyncio.to_thread(_size_mib, cluster.data_path(name))
            usage[name] = _of_process(cluster.pid(name)) | {"tasks": float(tasks), "disk_mib": disk_mib}
    return usage


def _of_process(pid: int) -> dict[str, float]:
    sample = sample_process(pid)
    assert sample is not None, f"process {pid} has exited"
    return {"pid": pid, "memory_mib": sample.memory_mib, "files": sample.files}


def _size_mib(folder: Path) -> float:
    size = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            size += path.stat().st_size
    return round(size / 2**20, 1)


def report(samples: Sequence[Sample]) -> bool:
    """Prints the median usage in each quarter of the run. Returns True if any usage has not levelled off."""
    is_judged = samples[-1].minutes >= JUDGED_MINUTES_MIN and len(samples) >= 4
    quarters = [samples[index * len(samples) // 4 : (index + 1) * len(samples) // 4] for index in range(4)]
    rows, has_leak = [], False
    for process, usage in samples[-1].usage.items():
        for resource in sorted(usage.keys() & NOISE):
            values = [[sample.usage[process][resource] for sample in quarter] for quarter in quarters]
            is_growing = is_judged and min(median(values[3]) - median(values[2]), min(values[3]) - min(values[2])) > NOISE[resource]
            has_leak |= is_growing
            rows.append((process, resource, *(f"{median(each):.0f}" if each else "-" for each in values), "GROWING" * is_growing))
    demo.table(("PROCESS", "RESOURCE", "QUARTER 1", "2", "3", "4", ""), *rows)
    for process, usage in samples[-1].usage.items():
        first = next(sample for sample in samples if sample.usage[process]["pid"] == usage["pid"])
        print(f"The process of {process} has been running since minute {first.minutes:.0f}.")
    if not is_judged:
        print(f"Resource usage is judged only in a run of at least {JUDGED_MINUTES_MIN} minutes.")
    else:
        print("Resource usage has NOT levelled off." if has_leak else "Resource usage has levelled off.")
    return has_leak
