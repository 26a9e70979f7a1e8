"""Shows that network jitter slows a cluster down but does not affect its correctness.

Clients read and write in four phases: without faults, with jitter, with heavier jitter, and without faults again. Example output:

    PHASE             CALLS/S  VS. FIRST  MEDIAN   P99      ERRORS  AFFECTED FRAMES
    no fault          4,812    100%       1.5 ms   4.1 ms   0       none
    jitter 20ms±15ms  201      4%         38.1 ms  71.3 ms  0       5,310 delayed

Exit code: 0 if the recorded history is linearizable, 1 if it is not, 2 if the result is unknown or inconclusive.
"""

import argparse

from laboratory import LINEARIZABLE, Laboratory, explain, run

from quorate.testkit.checkers.verdict import Verdict

FAULTS = ("jitter 20ms±15ms", "jitter 30ms±30ms --dist pareto")


async def jitter(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    explain(
        f"Clients read and write for {options.seconds:g} s in each phase, while the fault proxy delays every frame (a message between "
        "nodes) by a random time. A consensus engine answers a call only after a round trip to a majority, so the delay is paid twice. "
        "The Pareto distribution adds a few very long delays."
    )
    await lab.compare(FAULTS, options.seconds)
    explain(LINEARIZABLE)
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, jitter, faults=FAULTS, seconds=5.0)
