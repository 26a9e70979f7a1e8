"""Shows that network jitter slows a cluster down but does not affect its correctness.

Clients read and write in four phases: without faults, with jitter, with heavier jitter, and without faults again. Jitter delays each frame
between the nodes by a different amount, so frames are also reordered. Example output:

    PHASE                         CALLS/S  MEDIAN   P99       ERRORS  FRAMES DELAYED
    no fault                      4,812    1.5 ms   4.1 ms    0       -
    jitter 20ms±15ms              201      38.1 ms  71.3 ms   0       5,310

Exit code: 0 if the recorded history is linearizable, 1 if it is not, 2 if the checker could not decide.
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
    run(__doc__, jitter, faults=PHASES, seconds=5.0)
