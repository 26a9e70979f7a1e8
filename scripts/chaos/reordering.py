"""Frames between the nodes overtake one another, arrive twice, or never: the clients notice the time it takes, and nothing else.

A link behind the fault proxy carries messages, not a stream, so a frame that is held back is overtaken by later ones. What it looks like:

    PHASE                          CALLS/S  MEDIAN  99 %     UNANSWERED  WHAT BECAME OF FRAMES
    reorder 20% 30ms               1,102    3.2 ms  36.0 ms  0           1,911 overtaken
    reorder 20% 30ms + drop 5% ... 309      9.9 ms  110 ms   0           1,204 overtaken, 310 dropped, 602 duplicated

Exit code: the checker's verdict about all that the clients were told. 0 linearizable, 1 not, 2 unknown.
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
            rows.append((*row, became or "nothing"))
    table((*PHASE_HEADING, "WHAT BECAME OF FRAMES"), *rows)
    return lab.verdict()


if __name__ == "__main__":
    run(__doc__, reordering, seconds=5.0)
