"""Runs SELECT ... FOR UPDATE and FOR SHARE so that they never return changes made by an undecided global transaction.

The statement runs with its own locking clause, and the row keys are selected as extra columns. The global row locks are checked afterwards.
If another transaction holds a global lock on one of the rows and then commits, the rows that were read are final. If that transaction rolls
back, the read is refused.
"""

from collections.abc import Callable
from typing import NamedTuple

from quorate.errors import Refused
from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.catalog import Table
from quorate.transactions.application.at.rows import Identity, identity, labelled
from quorate.transactions.application.at.sql import Result
from quorate.transactions.application.at.syntax.statement import LockingRead

SKIPS_MAX = 100
"""The maximum number of times that a SKIP LOCKED query is repeated to skip rows that have global row locks."""

WaitForRows = Callable[[list[tuple[Table, Identity]], float], None]
"""A function that waits until other transactions have released their locks on the rows. It raises Refused if the rows are still locked
after the given number of seconds.
"""


class LockedRow(NamedTuple):
    table: Table
    identity: Identity
    qualifier: str


def read_locking(capture: CaptureContext, statement: LockingRead, check_free: WaitForRows) -> Result:
    for probe in statement.probes:
        read_locking(capture, probe, check_free)
    skipped: list[str] = []
    while True:
        result, locked = _read(capture, statement, " AND ".join(skipped))
        try:
            check_free([row[:2] for row in locked], capture.images.wait_s if statement.waits else 0)
        except Refused:
            if not statement.skips_locked or len(skipped) >= SKIPS_MAX:
                raise
            conditions = (capture.rows.matching(row.table, [row.identity], row.qualifier) for row in locked if _is_held(row, check_free))
            skipped.append(" AND ".join(f"({condition}) IS NOT TRUE" for condition in conditions) or "1 = 1")
        else:
            return result


def _read(capture: CaptureContext, statement: LockingRead, condition: str) -> tuple[Result, list[LockedRow]]:
    rows = capture.rows
    tables = [(capture.catalog.table(source[:2], is_written=False), source.qualifier) for source in statement.sources]
    columns = [expression for table, qualifier in tables for expression in rows.expressions(table, identifying(table), qualifier)]
    result = capture.sql.execute(
        statement.text(columns=labelled(columns), condition=condition) + "".join(table.comment for table, _ in tables)
    )
    if not columns:
        return result, []
    locked = []
    for values in result.rows:
        values = values[-len(columns) :]
        for table, qualifier in tables:
            names = identifying(table)
            row, values = rows.decoded(table, names, values), values[len(names) :]
            if any(image is not None for image in row.values()):  # An outer join may have found no row.
                locked.append(LockedRow(table, identity(table, row), qualifier))
    return result.without_last(len(columns)), list(dict.fromkeys(locked))


def identifying(table: Table) -> tuple[str, ...]:
    return table.key if table.key and not any(table.columns[name].is_nullable for name in table.key) else table.stored


def _is_held(row: LockedRow, check_free: WaitForRows) -> bool:
    try:
        check_free([row[:2]], 0)
    except Refused:
        return True
    return False
