"""Runs the same workload with several libraries in one process.

The libraries alternate in short time slices, so that a slowdown of the machine affects all of them equally.
"""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from benchmarks.rounds import turns

SLICE_S = 0.08
"""The CPU time, in seconds, for which one library runs before the next library is measured."""

Workload = Callable[[int], Awaitable[None]]
"""A function that performs the operation the given number of times."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """A comparison of libraries on one workload.

    `workloads` is keyed by library name, and Quorate's key is "quorate". A variant is named in parentheses, as in "limits (moving window)".
    """

    title: str
    workloads: dict[str, Workload]


async def cpu_s(work: Workload, count: int) -> float:
    began = time.process_time()
    await work(count)
    return time.process_time() - began


async def slice_count(work: Workload) -> int:
    """Returns the number of operations that take about SLICE_S."""
    count = 100
    while (took := await cpu_s(work, count)) < SLICE_S / 8:
        count *= 4
    return round(count * SLICE_S / took)


async def run_comparison(comparison: Comparison, rounds: int) -> list[dict[str, object]]:
    counts = {name: await slice_count(work) for name, work in comparison.workloads.items()}
    rows: list[dict[str, object]] = []
    for number, title, name in turns(rounds, [comparison.title], counts):
        per_s = counts[name] / await cpu_s(comparison.workloads[name], counts[name])
        rows.append({"op": title, "system": name, "round": number, "per_cpu_s": round(per_s)})
    return rows
