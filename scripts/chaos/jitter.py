"""Jitter makes a cluster slow, and not wrong.

Clients read and write while the links between the nodes are calm, then delay each frame differently, so that frames overtake one
another, then more so, then are calm again. What it looks like:

    PHASE                         CALLS/S  MEDIAN   99 %      UNANSWERED  FRAMES DELAYED
    calm                          4,812    1.5 ms   4.1 ms    0           -
    jitter 20ms±15ms              201      38.1 ms  71.3 ms   0           5,310

Exit code: the checker's verdict about all that the clients were told. 0 linearizable, 1 not, 2 unknown.
"""

import argparse

from laboratory import PHASE_HEADING, Laboratory, run

from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.demo import table

PHASES = ("", "jitter 20ms±15ms", "jitter 30ms±30ms --dist pareto", "")


async def jitter(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    async with lab.load():
        phases = [await lab.phase(fault, options.seconds) for fault in PHASES]
    table((*PHASE_HEADING, "FRAMES DELAYED"), *((*row, f"{touched['frames delayed']:,}" if touched else "-") for row, touched in phases))
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, jitter, seconds=5.0)
