"""Reads the progress of one transaction from the coordinator, for `Coordinator.status`.

Invariant: the outcome and the branches come from the same read of the log.
"""

from dataclasses import dataclass, replace

from quorate.transactions.model.administration import Administration
from quorate.transactions.model.commands import RESOLVED_AS_MIXED, AlreadyDecided, ShowResult
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import check_gid
from quorate.transactions.model.records import OUTCOMES, State
from quorate.transactions.model.sagas.records import RunState
from quorate.transactions.model.sagas.report import waits_for
from quorate.transactions.model.status_report import BRANCH_STATES, participant
from quorate.transactions.model.verdicts import verdict_of


@dataclass(frozen=True, slots=True)
class BranchStatus:
    """One participant's share of an unfinished transaction."""

    id: str
    """The `name` of an XA database or of `Keys`, or `NAME.N` for the Nth call of an action or the Nth session of an AT database.
    A service that has joined appends a random suffix.
    """
    participant: str
    """A description such as "database bank" or "action book"."""
    state: str
    """`"open"`, `"committed"`, `"rolled back"`, `"refused"` (it had no effect), `"heuristic"` (it needs an operator) or `"resolved"`."""


@dataclass(frozen=True, slots=True)
class TransactionStatus:
    """What the coordinator's log knows about a transaction."""

    decision: Outcome
    """`UNDECIDED`, `COMMITTED` or `ROLLED_BACK`."""
    outcome: Outcome
    """The decision, or else `ROLLING_BACK` or `MIXED` if the branches have not followed it."""
    is_finished: bool
    """True once nothing remains to be done. The log then no longer has the branches or the reason for a rollback."""
    label: str | None
    """The transaction's label, which can be empty. It is None while an unfinished upgrade keeps the cluster from storing labels."""
    reason: str = ""
    """Why the transaction was rolled back, or how an operator has resolved it."""
    waits_for: str = ""
    """A description of what keeps the transaction from finishing, with the last errors."""
    branches: tuple[BranchStatus, ...] = ()
    """The branches in the order of their registration."""


async def read_status(log: Administration, gid: str, *, has_labels: bool, timeout: float) -> TransactionStatus | None:
    run = await log.run_of(check_gid(gid), timeout=timeout)  # It is read first, so a run that has ended has a finished transaction.
    status = await _read_transaction(log, gid, has_labels=has_labels, timeout=timeout)
    if run is None or status is None:
        return status
    status = replace(status, is_finished=run.state == RunState.ENDED, label=run.key)
    return replace(status, reason=run.reason or status.reason, waits_for=status.waits_for or waits_for(run))


async def _read_transaction(log: Administration, gid: str, *, has_labels: bool, timeout: float) -> TransactionStatus | None:
    found = await log.look_up(gid, timeout=timeout)
    if not isinstance(found, AlreadyDecided | ShowResult):
        return None
    report = await log.status(gid=gid, limit=1, timeout=timeout)
    label = report.labels.get(gid, "" if has_labels else None)
    if isinstance(found, AlreadyDecided):
        decision = OUTCOMES[found.state]
        outcome = Outcome.MIXED if found.reason == RESOLVED_AS_MIXED else decision
        return TransactionStatus(decision, outcome, is_finished=True, label=label, reason=found.reason)
    record = found.transaction
    decision = OUTCOMES[record.state]
    return TransactionStatus(
        decision,
        decision if record.state == State.ACTIVE else verdict_of(decision, record.branches).outcome,
        is_finished=False,
        label=label,
        reason=record.reason,
        waits_for="".join(each.waits_for + (each.reason and f" ({each.reason})") for each in report.shown),
        branches=tuple(BranchStatus(each.id, participant(each), BRANCH_STATES[each.state]) for each in record.branches),
    )
