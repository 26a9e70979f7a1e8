"""Shows how gossip spreads the news of a crash among 100 members that have no leader. The script runs in virtual time."""

from itertools import groupby

from gossip_spread import NODES, STEP_MS, VICTIM, moments

from quorate.protocols.gossip import Status
from quorate.testkit.demo import Finding, argument_parser, conclude, table

ROW_MS = 100
LESSONS = {
    Status.SUSPECT: "A missed probe only makes a member suspect. That news reaches everyone without a leader or a broadcast.",
    Status.DEAD: "The suspect gets time to refute the suspicion. A second wave then declares it dead.",
}
STATUSES = (Status.ALIVE, Status.SUSPECT, Status.DEAD)


def wave(lesson: str, status: Status, counts_by_ms: dict[int, int]) -> Finding:
    informed = [ms for ms, count in counts_by_ms.items() if count]
    complete = [ms for ms, count in counts_by_ms.items() if count == len(NODES) - 1]
    if not complete:
        return Finding(lesson, f"at most {max(counts_by_ms.values())} members believed {status.name} at once", False)
    return Finding(
        lesson, f"{status.name} reached the first members at {informed[0] / 1000:.1f} s, and all at {complete[0] / 1000:.1f} s", True
    )


if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    print(f"{VICTIM} crashes. Each row counts what the other {len(NODES) - 1} members believe about it.\n")
    sampled = moments()[:: ROW_MS // STEP_MS]
    changes = groupby(sampled, lambda moment: [str(moment.count(status)) for status in STATUSES])
    table(("AFTER", *(status.name for status in STATUSES)), *((f"{next(same).ms / 1000:.1f} s", *counts) for counts, same in changes))
    conclude(*(wave(lesson, status, {each.ms: each.count(status) for each in sampled}) for status, lesson in LESSONS.items()))
