"""What is known of transactions that have not ended, for people and for other programs: who is awaited, since when, and what the last
attempt met.

The log tells what was decided; how often a branch was tried, and when next, only the leader knows.
"""

from collections.abc import Iterator, Sequence
from heapq import nsmallest
from itertools import islice
from typing import Any, NamedTuple

from quorate.transactions.coordinator.driver import Driver, capability
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.records import Branch, BranchState, State, Transaction
from quorate.transactions.resources import TOPICS

SHOWN_MAX = 1_000
"""Transactions of one answer."""
EXAMINED_MAX = 5_000
"""Of more decided ones only the oldest are looked at: that takes some milliseconds."""
STATES = {State.ACTIVE: "undecided", State.COMMITTED: "committed", State.ROLLED_BACK: "rolled back"}
BRANCH_STATES = {state: state.name.lower().replace("_", " ") for state in BranchState}


class Awaited(NamedTuple):
    """A branch that has not done what was decided."""

    branch: str
    participant: str
    """For instance "database bank"."""
    is_heuristic: bool
    """An operator has to say what became of it."""
    worker_count: int | None
    """Connected processes that can finish it; None where that is not known."""
    attempt_count: int
    next_ms: int
    """Time of day of the next attempt; 0 if none is planned, because nobody could make it."""
    error: str
    """What the last attempt met, or why the branch is heuristic."""

    @property
    def why(self) -> str:
        """What stands in the way, in words."""
        if self.is_heuristic:
            return f"heuristic: {self.error or 'nothing proves what it did'}"
        if self.worker_count == 0:
            return "no connected process can finish it"
        return self.error or "being finished"


class Unfinished(NamedTuple):
    """One transaction. Its branches come without their arguments: these may be large, and secret."""

    transaction: Transaction
    awaited: tuple[Awaited, ...] = ()

    @property
    def since_ms(self) -> int:
        """Since when somebody is awaited: the one who decides, or the branches."""
        return self.transaction.decided_ms or self.transaction.began_ms

    @property
    def waits_for(self) -> str:
        if self.transaction.state == State.ACTIVE:
            return "whoever began it, to decide"
        return ", ".join(dict.fromkeys(each.participant for each in self.awaited))

    @property
    def why(self) -> str:
        return "; ".join(dict.fromkeys(each.why for each in self.awaited))

    def as_json(self) -> dict[str, Any]:
        transaction = self.transaction
        return {
            "gid": transaction.gid,
            "state": STATES[transaction.state],
            "began_ms": transaction.began_ms,
            "deadline_ms": transaction.deadline_ms,
            "decided_ms": transaction.decided_ms or None,
            "reason": transaction.reason,
            "branches": [
                {"branch": branch.id, "participant": participant(branch), "state": BRANCH_STATES[branch.state], "note": branch.note}
                for branch in transaction.branches
            ],
            "awaited": [each._asdict() | {"next_ms": each.next_ms or None} for each in self.awaited],
        }


class Survey(NamedTuple):
    """The most urgent unfinished transactions."""

    now_ms: int
    """Time of day, by the clock of the node that answers."""
    total: int
    """Of all unfinished ones."""
    shown: tuple[Unfinished, ...]

    def as_json(self) -> dict[str, Any]:
        return {"now_ms": self.now_ms, "total": self.total, "transactions": [each.as_json() for each in self.shown]}

    @classmethod
    def from_row(cls, row: object) -> "Survey":
        """As it comes over the wire. ValueError or TypeError for anything else."""
        now_ms, total, shown = _sequence(row)
        return cls(
            now_ms,
            total,
            tuple(
                Unfinished(Transaction.from_row(transaction), tuple(Awaited(*each) for each in awaited)) for transaction, awaited in shown
            ),
        )


def _sequence(row: object) -> Sequence[Any]:
    if not isinstance(row, list):
        raise TypeError(f"not a survey: {row!r:.100}")
    return row


def participant(branch: Branch) -> str:
    """Who has to finish it: "database bank", "keys of orders", "action book", "service stock", "messages"."""
    if branch.resource == TOPICS:
        return "messages"
    return capability(branch).replace("database:keys.", "keys of ").replace(":", " ", 1)


def survey(machine: CoordinatorMachine, driver: Driver | None, *, gid: str = "", limit: int, now_ms: int, unix_ms: int) -> Survey:
    """Of one transaction, or of all: the most urgent first. Without a driver (at a node that does not lead) attempts are unknown."""
    clock_ms = unix_ms - now_ms
    if gid:
        found = [machine.unfinished[gid]] if gid in machine.unfinished else []
    else:
        count = min(limit, SHOWN_MAX)
        found = nsmallest(count, decided(machine), key=_urgency)
        undecided = (each for each in machine.unfinished.values() if each.state == State.ACTIVE)  # the oldest first
        found += islice(undecided, count - len(found))
    return Survey(unix_ms, len(machine.unfinished), tuple(_unfinished(each, driver, clock_ms) for each in found))


def decided(machine: CoordinatorMachine) -> Iterator[Transaction]:
    """Those that somebody has to finish: at most EXAMINED_MAX, the oldest first."""
    return islice((each for each in machine.unfinished.values() if each.state != State.ACTIVE), EXAMINED_MAX)


def _urgency(transaction: Transaction) -> tuple[bool, int]:
    """Of a decided one: first what an operator has to resolve; the oldest decision first."""
    return all(branch.state != BranchState.HEURISTIC for branch in transaction.branches), transaction.decided_ms


def _unfinished(transaction: Transaction, driver: Driver | None, clock_ms: int) -> Unfinished:
    awaited = []
    if transaction.state != State.ACTIVE:
        for branch in transaction.branches:
            if branch.state in (BranchState.OPEN, BranchState.HEURISTIC):
                awaited.append(_awaited(transaction.gid, branch, driver, clock_ms))
    bare = tuple(branch._replace(arguments=b"", details=b"") for branch in transaction.branches)
    return Unfinished(transaction._replace(branches=bare), tuple(awaited))


def _awaited(gid: str, branch: Branch, driver: Driver | None, clock_ms: int) -> Awaited:
    if branch.state == BranchState.HEURISTIC:
        return Awaited(branch.id, participant(branch), True, 0, 0, 0, branch.note)
    attempts = driver.attempts(gid, branch.id) if driver is not None else None
    worker_count = len(driver.able(branch)) if driver is not None else None
    if attempts is None:
        return Awaited(branch.id, participant(branch), False, worker_count, 0, 0, "")
    next_ms = attempts.next_ms + clock_ms if worker_count and attempts.next_ms else 0
    return Awaited(branch.id, participant(branch), False, worker_count, attempts.count, next_ms, attempts.error)
