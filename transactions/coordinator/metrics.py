"""What /metrics tells of transactions. Every node has the same log, so every node tells the same, but for its own count of decisions."""

from collections import Counter
from collections.abc import Iterator, Mapping
from operator import attrgetter

from quorate.cluster.http.samples import Sample
from quorate.cluster.node.services import Fact
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.coordinator.unfinished import decided
from quorate.transactions.records import BranchState, State
from quorate.transactions.survey import participant
from quorate.units import format_duration

LABELS = {State.ACTIVE: "undecided", State.COMMITTED: "committed", State.ROLLED_BACK: "rolled_back"}

GAUGES = {
    "quorate_transactions_unfinished": "transactions that have not ended, by what was decided",
    "quorate_transactions_oldest_unfinished_seconds": "age of the oldest transaction that has not ended",
    "quorate_transactions_awaited_branches": "branches that have not done yet what was decided, by who has to",
    "quorate_transactions_heuristic_branches": "branches of which an operator has to say what became of them",
}
ALARMING_MS = 60_000
DECISIONS = "quorate_transactions_decisions"
DECISIONS_HELP = "transactions decided since this node started"


def samples(machine: CoordinatorMachine, unix_ms: int) -> Iterator[Sample]:
    """Branches are counted in the oldest decided transactions only: see unfinished.EXAMINED_MAX."""
    unfinished = machine.unfinished.values()
    by_state = Counter(map(attrgetter("state"), unfinished))
    first = next(iter(unfinished), None)
    for state, label in LABELS.items():
        yield _gauge("unfinished", by_state[state], {"state": label})
    yield _gauge("oldest_unfinished_seconds", max(0, unix_ms - first.began_ms) / 1000 if first is not None else 0)
    branches = [branch for transaction in decided(machine) for branch in transaction.branches]
    awaited = Counter(participant(branch) for branch in branches if branch.state == BranchState.OPEN)
    for name, count in awaited.items():
        yield _gauge("awaited_branches", count, {"participant": name})
    yield _gauge("heuristic_branches", sum(branch.state == BranchState.HEURISTIC for branch in branches))
    for state, count in machine.counts.items():
        yield Sample(DECISIONS, "counter", DECISIONS_HELP, {"decision": LABELS[state]}, count)


def fact(machine: CoordinatorMachine, unix_ms: int) -> Fact:
    """Alarming once something decided is not carried out for long."""
    first = next(iter(machine.unfinished.values()), None)
    if first is None:
        return Fact("Transactions", "none is unfinished", path="/transactions")
    since_ms = max((unix_ms - transaction.decided_ms for transaction in decided(machine)), default=0)
    how = f"{len(machine.unfinished):,} unfinished, the oldest since {format_duration(max(0, unix_ms - first.began_ms))}"
    return Fact("Transactions", how, is_alarming=since_ms > ALARMING_MS, path="/transactions")


def _gauge(name: str, value: float, labels: Mapping[str, str] | None = None) -> Sample:
    full = f"quorate_transactions_{name}"
    return Sample(full, "gauge", GAUGES[full], labels or {}, value)
