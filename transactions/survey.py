"""The leader's report on unfinished transactions: who is awaited, since when, and what error the last attempt met."""

from typing import Any, NamedTuple

from quorate.transactions.records import Branch, BranchState, State, Transaction, capability
from quorate.transactions.resources import TOPICS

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
        if not isinstance(row, list):
            raise TypeError(f"not a survey: {row!r:.100}")
        now_ms, total, shown = row
        found = (Unfinished(Transaction.from_row(each), tuple(map(Awaited._make, awaited))) for each, awaited in shown)
        return cls(now_ms, total, tuple(found))


def participant(branch: Branch) -> str:
    """Who has to finish it: "database bank", "keys of orders", "action book", "service stock", "messages"."""
    if branch.resource == TOPICS:
        return "messages"
    return capability(branch).replace("database:keys.", "keys of ").replace(":", " ", 1)
