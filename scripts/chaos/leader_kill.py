"""Kills the leader repeatedly while clients write, to show how long the cluster is unavailable and whether any write is lost.

The gap is the longest interval without a response around a kill. The killed node is restarted before the next round. Example output:

    ROUND  KILLED  NEW LEADER  GAP
    1      n2      n1          712 ms

Exit code: 0 if the recorded history is linearizable, 1 if it is not, 2 if the result is unknown or inconclusive.
"""

import argparse
import asyncio
import time

from laboratory import LINEARIZABLE, Laboratory, explain, run, table

from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.checkers.verdict import Verdict
from quorate.text import counted

CALM_S = 1.0
"""How long the load runs before and after each kill, so that responses are recorded both before and after the outage."""


async def leader_kill(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    explain("While clients read and write, the leader is killed (kill -9). It is restarted after the other nodes have elected a new one.")
    rows = []
    async with lab.load():
        for number in range(1, options.rounds + 1):
            await asyncio.sleep(CALM_S)
            since_s = time.perf_counter()
            fault = await lab.injector.begin(parse("kill leader"), seed=options.seed)
            [killed] = fault.nodes
            successor = await lab.leader(other_than=killed)
            await asyncio.sleep(CALM_S)
            rows.append((str(number), killed, successor, f"{lab.gap_ms(since_s):,.0f} ms"))
            await lab.injector.end(fault)
            await asyncio.to_thread(lab.cluster.wait_ready)
    table(("ROUND", "KILLED", "NEW LEADER", "GAP"), *rows)
    explain(
        "GAP is the longest time in which no client received a response: the followers notice that the leader is gone, they elect one of "
        f"themselves, and the clients find it and retry. In all, {counted(lab.driver.errors.total(), 'call')} failed or timed out."
    )
    explain(LINEARIZABLE)
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, leader_kill, faults=["kill leader"], rounds=3)
