"""Unfinished transactions of every kind, for pages and lists."""

from quorate.transactions.records import Branch, BranchState, Mode, State, Transaction
from quorate.transactions.survey import Awaited, Survey, Unfinished

NOW_MS = 1_700_000_000_000


def survey(count: int, *, database: str = "bank", error: str = "") -> Survey:
    """In turn one for an operator, one that is awaited and one that is undecided."""
    return Survey(NOW_MS, count, tuple(_made(number, database, error) for number in range(min(count, 200))))


def _made(number: int, database: str, error: str) -> Unfinished:
    began_ms = NOW_MS - 3_723_000
    transaction = Transaction(f"{began_ms + number:012x}{number:020x}", "", began_ms, NOW_MS + 20_000, 2, ())
    if number % 3 == 2:
        return Unfinished(transaction)
    is_heuristic = number % 3 == 0
    branch = Branch(database, Mode.XA, database, state=BranchState.HEURISTIC if is_heuristic else BranchState.OPEN)
    decided = transaction._replace(state=State.COMMITTED, decided_ms=began_ms + 900, branches=(branch,))
    awaited = Awaited(
        database, f"database {database}", is_heuristic, 0 if is_heuristic else 1, 7, 0 if is_heuristic else NOW_MS + 12_000, error
    )
    return Unfinished(decided, (awaited,))
