"""Shows how gossip spreads the news of a crash among 100 members that have no leader. The script runs in virtual time."""

from itertools import groupby

from gossip_spread import NODES, STEP_MS, VICTIM, moments

from quorate.protocols.gossip import Status
from quorate.testkit.demo import argument_parser, table

ROW_MS = 100
STATUSES = (Status.ALIVE, Status.SUSPECT, Status.DEAD)

if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    print(f"{VICTIM} crashes. Each row counts what the other {len(NODES) - 1} members believe about it.\n")
    changes = groupby(moments()[:: ROW_MS // STEP_MS], lambda moment: [str(moment.count(status)) for status in STATUSES])
    table(("AFTER", *(status.name for status in STATUSES)), *((f"{next(same).ms / 1000:.1f} s", *counts) for counts, same in changes))
