"""Shows that reordered, duplicated and dropped frames between the nodes affect only the latency that clients see.

The fault proxy forwards individual messages rather than a byte stream, so later frames can overtake a delayed one. Example output:

    PHASE             CALLS/S  VS. FIRST  MEDIAN  P99      ERRORS  AFFECTED FRAMES
    no fault          1,730    100%       3.9 ms  12.2 ms  0       none
    reorder 20% 30ms  1,102    64%        4.4 ms  36.0 ms  0       1,911 overtaken

Exit code: 0 if the recorded history is linearizable, 1 if it is not, 2 if the result is unknown or inconclusive.
"""

import argparse

from laboratory import LINEARIZABLE, Laboratory, explain, run

from quorate.testkit.checkers.verdict import Verdict

FAULTS = ("reorder 20% 30ms", "duplicate 20%", "reorder 20% 30ms + duplicate 10% + drop 5%")


async def reordering(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    explain(
        f"Clients read and write for {options.seconds:g} s in each phase, while the fault proxy reorders, duplicates and drops frames "
        "(messages between nodes). Each log entry carries its position, so a node can recognize a late or repeated one, and the leader "
        "resends what is missing. The leader needs only a majority, so one late frame often delays no client."
    )
    await lab.compare(FAULTS, options.seconds)
    explain(LINEARIZABLE)
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, reordering, faults=FAULTS, seconds=5.0)
