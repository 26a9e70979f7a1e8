"""Shows that an election without a replicated log can produce two leaders. The script runs in virtual time and needs no servers.

The leader of five nodes is partitioned from the majority. The bully algorithm and the two ring algorithms then have a leader on each side.
A resource cannot distinguish the two leaders, so it accepts writes from both.

A leader that is elected through a replicated log has a unique epoch, and steps down when it loses the majority. If it still writes, the
resource rejects the write because it has seen a higher epoch.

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
    """A resource that accepts a write unless it has seen a higher epoch."""

    epoch: int = 0

    def write(self, epoch: int) -> str:
        if epoch < self.epoch:
            return f"rejected: epoch {self.epoch} is newer"
        self.epoch = epoch
        return "accepted"


def show(name: str) -> None:
    """Runs one election algorithm through a partition and prints a table row.

    The row shows the leader before the partition, the leaders three seconds after the partition starts, and the result of a late write by
    the old leader.
    """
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
    row("ALGORITHM", "LEADER BEFORE", "IN PARTITION", "LATE WRITE BY THE OLD LEADER")
    for algorithm in ("bully", "chang-roberts", "hirschberg-sinclair", "raft", "zab"):
        show(algorithm)
