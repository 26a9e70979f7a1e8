"""Measures the resources of the nodes and of the application, and reports whether they have levelled off."""

import asyncio
import ctypes
import os
import re
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import aiohttp

from quorate.cluster.local import LocalCluster
from quorate.testkit import demo
from quorate.testkit.chaos.checks.resource_growth import SOAK_MINUTES_MIN, SOAK_NOISE, SOAK_SAMPLES_MIN, creeps, keeps_growing, quarters
from quorate.testkit.chaos.source_facts import sample_process

HEAP_FOLDER = "SOAK_HEAP_FOLDER"

Usage = dict[str, dict[str, float]]
"""The amount of each resource, by process."""


class Sample(NamedTuple):
    minutes: float
    usage: Usage


async def metric(http_address: str, series: str) -> list[float]:
    """Returns the value of a node's time series, or an empty list if the node does not have that series."""
    async with aiohttp.request("GET", f"http://{http_address}/metrics", raise_for_status=True) as response:
        return list(map(float, re.findall(rf"^{re.escape(series)} (.+)$", await response.text(), re.MULTILINE)))


def install_probe(folder: Path) -> None:
    """Adds probe/sitecustomize.py to the processes that start from now on, if the C library supports it."""
    if hasattr(ctypes.CDLL(None), "mallinfo2"):
        paths = str(Path(__file__).with_name("probe")), os.environ.get("PYTHONPATH")
        os.environ.update({HEAP_FOLDER: str(folder.resolve()), "PYTHONPATH": os.pathsep.join(filter(None, paths))})


async def of_nodes(cluster: LocalCluster) -> Usage:
    """The tasks of all nodes are added up, because a third of them move with the leaders."""
    usage: Usage = {"nodes": {"tasks": 0}}
    for name in cluster.names:
        (tasks,) = await metric(cluster.http_address(name), "quorate_loop_tasks")
        usage["nodes"]["tasks"] += tasks
    for name in cluster.names:
        usage[name] = await of_process(cluster.pid(name)) | {"disk_mib": await asyncio.to_thread(_size_mib, cluster.data_path(name))}
    return usage


async def of_process(pid: int) -> dict[str, float]:
    sample = sample_process(pid)
    assert sample is not None, f"process {pid} has exited"
    usage = {"pid": pid, "memory_mib": sample.memory_mib, "files": sample.files}
    if HEAP_FOLDER in os.environ:
        path = Path(os.environ[HEAP_FOLDER]) / f"heap-{pid}"
        os.kill(pid, signal.SIGRTMIN)
        await demo.until(lambda: path.exists() and path.stat().st_size > 0, f"the heap size of process {pid}")
        usage["heap_mib"] = round(int(path.read_text("utf-8")) / 2**20, 2)
        path.unlink()
    return usage


def _size_mib(folder: Path) -> float:
    size = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            size += path.stat().st_size
    return round(size / 2**20, 1)


def report(samples: Sequence[Sample], *, owns_cluster: bool = True) -> bool:
    """Prints the median usage in each quarter of the run. Returns True if any usage has not levelled off.

    The heap is counted without `retained_mib`, which is meant to grow during the first hour.
    """
    is_judged = owns_cluster and samples[-1].minutes >= SOAK_MINUTES_MIN and len(samples) >= SOAK_SAMPLES_MIN
    rows, has_leak = [], False
    for process, usage in samples[-1].usage.items():
        series = [sample.usage[process] for sample in samples]
        for resource in sorted(usage.keys() & SOAK_NOISE):
            is_heap = resource == "heap_mib"
            values = [each[resource] - is_heap * each.get("retained_mib", 0) for each in series]
            finding = ""
            if is_judged and keeps_growing(resource, values):
                finding = "GROWING"
            elif is_judged and is_heap and creeps(values, [each["pid"] for each in series], samples[-1].minutes):
                finding = "GROWING SLOWLY"
            has_leak |= bool(finding)
            rows.append((process, resource, *(f"{median(each):.1f}" if each else "-" for each in quarters(values)), finding))
    demo.table(("PROCESS", "RESOURCE", "QUARTER 1", "2", "3", "4", ""), *rows)
    print("The table shows the median usage in each quarter of the run. A leak would make a row keep growing.")
    for process, usage in samples[-1].usage.items():
        if "pid" in usage:
            first = next(sample for sample in samples if sample.usage[process]["pid"] == usage["pid"])
            print(f"The process of {process} has been running since minute {first.minutes:.0f}.")
    if not is_judged:
        print(f"Usage is judged only in a run of at least {SOAK_MINUTES_MIN} minutes and {SOAK_SAMPLES_MIN} rounds on its own cluster.")
    else:
        print("Resource usage has NOT levelled off." if has_leak else "Resource usage has levelled off.")
    return has_leak
