"""Two leaders at once: what an election is worth without a log. In virtual time: no servers are needed.

Five nodes have a leader when it is cut off from most of them. Bully and the two ring algorithms then have a leader on either side, and
nothing tells the two apart: a resource takes the writes of both. A leader elected by a replicated log has an epoch that no other leader
ever gets. The one that is cut off gives up; should it still write, the resource has seen a higher epoch and refuses.

    python scripts/primitives/elections.py
"""

from dataclasses import dataclass

from quorate.testkit.comparison.engines import election_cluster
from quorate.testkit.engine_simulator.faults.shapes import minority
from quorate.testkit.engine_simulator.measuring.agreement import settled_leader
from quorate.testkit.engine_simulator.world.schedule import SECOND

NODES = 5
SEED = 1


@dataclass
class Resource:
    """Takes a write unless it has seen one of a higher epoch."""

    epoch: int = 0

    def write(self, epoch: int) -> str:
        if epoch < self.epoch:
            return f"refused: epoch {self.epoch} has begun"
        self.epoch = epoch
        return "taken"


def show(name: str) -> None:
    """One algorithm: who leads before the cut and three seconds into it, and what becomes of the old leader's write after the new one's."""
    nodes = election_cluster(name, SEED, nodes=NODES)
    old = settled_leader(nodes, SEED)
    [(_, old_epoch)] = nodes.leading()
    nodes.cut(minority([old, *(other for other in nodes.following() if other != old)]))
    nodes.advance(3 * SECOND)
    leading = nodes.leading()
    resource = Resource()
    for leader, epoch in leading:
        if leader != old:
            resource.write(epoch)
    row(name, called(old, old_epoch), " and ".join(called(*each) for each in leading), resource.write(old_epoch))


def called(leader: str, epoch: int) -> str:
    return f"{leader}, epoch {epoch}" if epoch else leader


def row(*cells: str) -> None:
    print("".join(cell.ljust(width) for cell, width in zip(cells, (21, 16, 16, 0))))


if __name__ == "__main__":
    row("ELECTED BY", "BEFORE THE CUT", "DURING IT", "A LATE WRITE OF THE FIRST LEADER")
    for algorithm in ("bully", "chang-roberts", "hirschberg-sinclair", "raft", "zab"):
        show(algorithm)
