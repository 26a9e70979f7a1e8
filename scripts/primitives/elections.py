"""Shows that an election without a replicated log can produce two leaders. The script runs in virtual time and needs no servers.

The leader of five nodes is partitioned from the majority. The bully algorithm and the two ring algorithms then have a leader on each side.
A resource cannot distinguish the two leaders, so it accepts writes from both.

A leader that is elected through a replicated log has a unique epoch, and steps down when it loses the majority. If it still writes, the
resource rejects the write because it has seen a higher epoch.

    python scripts/primitives/elections.py
"""

from dataclasses import dataclass

from quorate.testkit.comparison.engines import election_cluster
from quorate.testkit.demo import Finding, conclude, introduce
from quorate.testkit.engine_simulator.faults.shapes import minority
from quorate.testkit.engine_simulator.measuring.agreement import settled_leader
from quorate.testkit.engine_simulator.world.schedule import SECOND

NODES = 5
SEED = 1


@dataclass
class Outcome:
    leader_count: int
    is_late_write_accepted: bool


@dataclass
class Resource:
    """A resource that accepts a write unless it has seen a higher epoch."""

    epoch: int = 0

    def write(self, epoch: int) -> str:
        if epoch < self.epoch:
            return f"rejected: epoch {self.epoch} is newer"
        self.epoch = epoch
        return "accepted"


def show(name: str) -> Outcome:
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
    late_write = resource.write(old_epoch)
    row(name, called(old, old_epoch), " and ".join(called(*each) for each in leading), late_write)
    return Outcome(len(leading), late_write == "accepted")


def show_all(lesson: str, algorithms: tuple[str, ...], expected: Outcome) -> Finding:
    """Prints a row for each algorithm, and returns whether all of them had the expected outcome."""
    outcomes = [show(name) for name in algorithms]
    split_count = sum(each.leader_count > 1 for each in outcomes)
    accepted_count = sum(each.is_late_write_accepted for each in outcomes)
    evidence = f"of {len(algorithms)} algorithms, {split_count} had two leaders, and {accepted_count} accepted the late write"
    return Finding(lesson, evidence, all(each == expected for each in outcomes))


def called(leader: str, epoch: int) -> str:
    return f"{leader}, epoch {epoch}" if epoch else leader


def row(*cells: str) -> None:
    print("".join(cell.ljust(width) for cell, width in zip(cells, (21, 16, 16, 0))))


if __name__ == "__main__":
    introduce(f"A partition cuts the leader of {NODES} nodes off from the majority. The old leader then writes to a shared resource.")
    row("ALGORITHM", "LEADER BEFORE", "IN PARTITION", "LATE WRITE BY THE OLD LEADER")
    conclude(
        show_all(
            "An election without a quorum has a leader on each side, and the resource cannot tell them apart.",
            ("bully", "chang-roberts", "hirschberg-sinclair"),
            Outcome(leader_count=2, is_late_write_accepted=True),
        ),
        show_all(
            "With a quorum, only the majority has a leader, and its higher epoch fences the old one.",
            ("raft", "zab"),
            Outcome(leader_count=1, is_late_write_accepted=False),
        ),
    )
