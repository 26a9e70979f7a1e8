"""Shows that reordered, duplicated and dropped frames between the nodes affect only the latency that clients see.

The fault proxy forwards individual messages rather than a byte stream, so later frames can overtake a delayed one. Example output:

    PHASE                          CALLS/S  MEDIAN  P99      ERRORS  AFFECTED FRAMES
    reorder 20% 30ms               1,102    3.2 ms  36.0 ms  0       1,911 overtaken
    reorder 20% 30ms + drop 5% ... 309      9.9 ms  110 ms   0       1,204 overtaken, 310 dropped, 602 duplicated

Exit code: 0 if the recorded history is linearizable, 1 if it is not, 2 if the checker could not decide.
"""

import argparse

from laboratory import PHASE_HEADING, Laboratory, run

from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.demo import table

PHASES = ("reorder 20% 30ms", "duplicate 20%", "reorder 20% 30ms + duplicate 10% + drop 5%")


async def reordering(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    rows = []
    async with lab.load():
        for fault in PHASES:
            row, touched = await lab.phase(fault, options.seconds)
            became = ", ".join(f"{count:,} {name.removeprefix('frames ')}" for name, count in touched.items() if count)
            rows.append((*row, became or "none"))
    table((*PHASE_HEADING, "AFFECTED FRAMES"), *rows)
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, reordering, faults=PHASES, seconds=5.0)
