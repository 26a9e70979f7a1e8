"""Unfinished transactions of every kind, for pages and lists."""

from quorate.transactions.model.records import Branch, BranchState, Mode, State, TransactionRecord
from quorate.transactions.model.status_report import PendingBranch, StatusReport, UnfinishedTransaction

NOW_MS = 1_700_000_000_000


def survey(count: int, *, database: str = "bank", error: str = "") -> StatusReport:
    """The transactions alternate between needing an operator, waiting for a participant, and being undecided."""
    return StatusReport(NOW_MS, count, tuple(_made(number, database, error) for number in range(min(count, 200))))


def _made(number: int, database: str, error: str) -> UnfinishedTransaction:
    began_ms = NOW_MS - 3_723_000
    transaction = TransactionRecord(f"{began_ms + number:012x}{number:020x}", "", began_ms, NOW_MS + 20_000, 2, ())
    if number % 3 == 2:
        return UnfinishedTransaction(transaction)
    is_heuristic = number % 3 == 0
    branch = Branch(database, Mode.XA, database, state=BranchState.HEURISTIC if is_heuristic else BranchState.OPEN)
    decided = transaction._replace(state=State.COMMITTED, decided_ms=began_ms + 900, branches=(branch,))
    awaited = PendingBranch(
        database, f"database {database}", is_heuristic, 0 if is_heuristic else 1, 7, 0 if is_heuristic else NOW_MS + 12_000, error
    )
    return UnfinishedTransaction(decided, (awaited,))
