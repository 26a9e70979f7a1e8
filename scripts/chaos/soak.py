"""Injects random faults under load for hours. Each fault is healed, and the history is checked, before the next round begins.

The seed selects the faults. The script stops when the time is up or after the first round that does not pass. Example output:

    ROUND  FAULT              CALLS  LONGEST GAP  LARGEST NODE  VERDICT  TOTAL
    1      isolate leader     7,500     1,367 ms        72 MiB  valid    7,500 calls, 0 h 00 min
    2      pause leader (n1)  6,731     1,625 ms        76 MiB  valid    14,231 calls, 0 h 00 min

A memory leak shows up in the LARGEST NODE column. Use `--minutes 600` for an overnight run.

Exit code: 0 if every round was linearizable, 1 if one was not, 2 if one could not be checked or healed, or a node stopped unexpectedly.
"""

import argparse
import asyncio
import time
from dataclasses import replace
from random import Random

from laboratory import Laboratory, run

from quorate import QuorateError, connect
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.source_facts import sample_resources
from quorate.testkit.checkers.verdict import Validity, Verdict

FAULTS = (
    "isolate leader",
    "isolate one-follower",
    "one-way leader / follower",
    "flapping 200ms --link leader>*",
    "jitter 20ms±15ms",
    "drop 10%",
    "duplicate 20%",
    "reorder 20% 30ms",
    "corrupt 1%",
    "kill leader",
    "kill all",
    "pause leader",
)
CALM_S, FAULT_S_MAX = 1.0, 6.0
LINE = "{:<6} {:<44} {:>8} {:>12} {:>13}  {:<8} {}"


async def soak(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    began_s, calls, rng = time.monotonic(), 0, Random(options.seed)
    lab.cluster.check_exits()
    print(LINE.format("ROUND", "FAULT", "CALLS", "LONGEST GAP", "LARGEST NODE", "VERDICT", "TOTAL"), flush=True)
    number = 0
    while not number or time.monotonic() - began_s < 60 * options.minutes:
        number += 1
        lab.reset_recording()
        since_s = time.perf_counter()
        try:
            description = await run_round(lab, rng)
        except QuorateError:
            if not unexpected_exits(lab):
                raise
            description = "-"
        # The check runs in another thread, because it can be slow and the event loop must keep the connections alive.
        verdict = await asyncio.to_thread(lab.verdict)
        calls += lab.call_count()
        minutes = int((time.monotonic() - began_s) / 60)
        so_far = f"{calls:,} calls, {minutes // 60} h {minutes % 60:02} min"
        gap, size = f"{lab.gap_ms(since_s):,.0f} ms", f"{largest_mib(lab)} MiB" if lab.cluster.pids else "-"
        print(LINE.format(number, description, f"{lab.call_count():,}", gap, size, verdict.answer.value, so_far), flush=True)
        if verdict.answer is not Validity.VALID:
            return verdict
        if reason := unexpected_exits(lab):
            return replace(verdict, answer=Validity.UNKNOWN, reason=reason)
        healed = await lab.injector.heal()
        if not healed.healed:
            return replace(verdict, answer=Validity.UNKNOWN, reason=f"The cluster could not be healed: {'; '.join(healed.problems)}.")
        await compact(lab)
    return replace(verdict, reason=f"Every round was linearizable (rounds: {number}, calls: {calls:,}).")


async def run_round(lab: Laboratory, rng: Random) -> str:
    """Injects one random fault under load, ends the fault, and returns its description."""
    async with lab.load():
        await asyncio.sleep(CALM_S)
        fault = await lab.injector.begin(parse(rng.choice(FAULTS)), seed=rng.getrandbits(32))
        await asyncio.sleep(rng.uniform(CALM_S, FAULT_S_MAX))
        await lab.injector.end(fault)
        await asyncio.to_thread(lab.cluster.wait_ready)
        await asyncio.sleep(CALM_S)
    everybody = len(fault.nodes) == len(lab.cluster.names)
    return str(fault.fault) if everybody else fault.text


def unexpected_exits(lab: Laboratory) -> str:
    """Describes each node that stopped unexpectedly, including the end of its log.

    None of this script's faults damages a disk, so no node should exit on its own.
    """
    lab.cluster.check_exits()
    return "\n".join(
        "\n".join((f"{ending.node} stopped unexpectedly: {ending.what}. Last log lines:", *ending.log))
        for ending in lab.cluster.endings.unexpected
    )


async def compact(lab: Laboratory) -> None:
    """Deletes the keys of the round, and compacts the history of the script's own cluster. Memory that still grows indicates a leak."""
    async with connect(lab.cluster.endpoints) as client:
        await client.delete_prefix(lab.keys)
        if lab.owns_cluster:
            await client.compact((await client.stats()).revision)


def largest_mib(lab: Laboratory) -> int:
    """Returns the highest resident memory usage among the running nodes, in MiB."""
    return round(max((each.memory_mib for name, each in sample_resources(lab.cluster).items() if name in lab.cluster.names), default=0))


if __name__ == "__main__":
    run(__doc__, soak, faults=FAULTS, minutes=60.0)
