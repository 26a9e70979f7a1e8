"""Restores a group of rows, and verifies the result before it is kept.

The verification checks four conditions. No row of another transaction depends on the rows. Each statement affects the expected number of
rows. The rows have their old values when they are read back. The database has counted no other write.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from functools import cache
from typing import Any, NamedTuple

from quorate.errors import BadRequest
from quorate.sql_engines import first_line
from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.capturing.dependents import AffectedRows, children
from quorate.transactions.application.at.catalog import QualifiedName, Table
from quorate.transactions.application.at.record import Change
from quorate.transactions.application.at.restoring.differences import format_image, row_name
from quorate.transactions.application.at.rows import Identity, Row, WriteCount, identity, is_anonymous

NOW_TOLERANCE_S = 24 * 3600
"""The maximum difference between a timestamp and the database's time for the timestamp to count as "now".

The tolerance is large, because a timestamp without a time zone can be the local time of any zone.
"""
INCREMENTS = 1, 2
"""The amounts by which a trigger is allowed to increment a counter column during an undo.

An increment of 2 occurs when a foreign key cascades to the row, because the undo then updates the row twice.
"""
_AUTHOR = re.compile(r"(by|_id)$", re.IGNORECASE)


class NotRestored(Exception):
    """Raised when rows cannot be restored and a retry would not help. The message gives the reason."""


@contextmanager
def attempt(capture: CaptureContext) -> Iterator[None]:
    """Runs the body of the `with` statement in a savepoint. Any failure that would recur on a retry is rolled back and raised as
    NotRestored.
    """
    sql = capture.sql
    sql.execute("SAVEPOINT quorate_attempt")
    try:
        yield
    except (NotRestored, BadRequest, sql.connection.dialect.loaded_dbapi.Error) as error:
        if not isinstance(error, NotRestored | BadRequest) and capture.images.is_transient(error):
            raise
        capture.audit.stop()
        sql.execute("ROLLBACK TO SAVEPOINT quorate_attempt")
        sql.execute("RELEASE SAVEPOINT quorate_attempt")
        raise NotRestored(first_line(error.__cause__ or error)) from None
    finally:
        sql.values = []
    sql.execute("RELEASE SAVEPOINT quorate_attempt")


class Restoration(NamedTuple):
    """One row to restore. The row is locked and still matches its after image."""

    table: Table
    change: Change
    now: Row | None
    """The complete current row, or None if the transaction deleted it."""
    values: Row | None
    """The values to write, or None if the row is to be deleted."""
    assigned: frozenset[str]
    """The columns that the application's statement set, as opposed to those that the database set."""
    copy_count: int = 1
    """The number of identical rows in the table. It can exceed 1 only for rows without a usable key."""


class TriggerOverride(NamedTuple):
    """A column that a trigger set during the undo."""

    qualified_name: QualifiedName
    row: Identity
    column: str
    wanted: Any
    actual: Any


def restore(capture: CaptureContext, group: Sequence[Restoration], *, breaks_cycles: bool = False) -> list[TriggerOverride]:
    """Restores the rows, and returns the columns that triggers overrode.

    On failure, raises NotRestored or a driver error. The caller must then roll back to a savepoint.

    With `breaks_cycles`, rows are first inserted with NULL in their nullable foreign key columns, and those columns are set afterwards.
    """
    tables: dict[Table, list[Restoration]] = {}
    for each in group:
        tables.setdefault(each.table, []).append(each)
    reached = _own_dependents(capture, tables)
    capture.audit.start(tables)
    rows = capture.rows
    for table, restorations in reversed(tables.items()):
        capture.audit.allow(table, sum(count for (qualified_name, _), count in reached.items() if qualified_name == table.qualified_name))
        deleted = [(identity(table, each.now), each.copy_count) for each in reversed(restorations) if each.values is None and each.now]
        own_counts = Counter(row for row, _ in deleted)
        whole = rows.delete(table, [row for row, copy_count in deleted if copy_count <= own_counts[row]])
        copies = rows.delete_copies(table, [row for row, copy_count in deleted if copy_count > own_counts[row]])
        may_be_fewer = any((table.qualified_name, row) in reached for row in own_counts)
        _count(capture, table, [whole, copies], len(deleted), may_be_fewer=may_be_fewer)
    for table, restorations in tables.items():
        if inserted := [each.values for each in restorations if each.now is None and each.values is not None]:
            omitted = dict.fromkeys(name for name in table.foreign if table.columns[name].is_nullable and name not in table.key)
            count = rows.insert(table, [row | omitted if breaks_cycles and table.key else row for row in inserted])
            _count(capture, table, [count], len(inserted))
    for table, restorations in tables.items():
        updated = [(identity(table, each.now), each.values) for each in reversed(restorations) if each.values and each.now]
        _count(capture, table, [rows.update(table, updated)], len(updated))
        if table.is_partitioned:  # A row that moves to another partition counts twice.
            capture.audit.expect(table, sum(not values.keys().isdisjoint(table.key) for _, values in updated), statement_count=0)
    overridden = [column for table, restorations in tables.items() for column in _verify(capture, table, restorations)]
    if hidden := capture.audit.check():
        raise NotRestored(f"during the undo, {hidden}")
    return overridden


def _count(capture: CaptureContext, table: Table, counts: Sequence[WriteCount], expected: int, *, may_be_fewer: bool = False) -> None:
    count = sum(each.row_count for each in counts)
    if count > expected or (count < expected and not may_be_fewer):
        cause = "row-level security or a trigger" if table.has_row_security else "a trigger"
        raise NotRestored(f"the undo affected {count} rows instead of {expected}, probably because of {cause}")
    capture.audit.expect(table, count, statement_count=sum(each.statement_count for each in counts))


def _own_dependents(capture: CaptureContext, tables: dict[Table, list[Restoration]]) -> Counter[tuple[QualifiedName, Identity]]:
    """Returns the rows that foreign key actions will change. Raises NotRestored if any of them is not among the rows being restored."""
    own = {(table.qualified_name, identity(table, each.now)) for table, group in tables.items() for each in group if each.now is not None}
    reached: Counter[tuple[QualifiedName, Identity]] = Counter()
    for table, group in tables.items():
        parents: dict[frozenset[str] | None, list[Row]] = {}
        for each in group:
            if each.now is not None:
                parents.setdefault(None if each.values is None else table.referenced.intersection(each.values), []).append(each.now)
        for written, rows in parents.items():
            for child, found, _ in children(capture.catalog, capture.rows, AffectedRows(table, rows, written)):
                for row in found:
                    if (child.qualified_name, identity(child, row)) not in own:
                        raise NotRestored(
                            f"{row_name(child, row)} references the row through a foreign key, so the undo would change the "
                            "referencing row too"
                        )
                    reached[child.qualified_name, identity(child, row)] += 1
    return reached


def _verify(capture: CaptureContext, table: Table, group: Sequence[Restoration]) -> Iterator[TriggerOverride]:
    rows, locks = capture.rows, capture.images.update_locks
    now_s = cache(lambda: float(capture.sql.rows(capture.images.clock)[0][0]))  # Triggers read this clock, not the application's.
    wanted = {identity(table, row := (each.now or {}) | each.values): (each, row) for each in group if each.values is not None}
    deleted = {identity(table, each.now) for each in group if each.values is None and each.now and not is_anonymous(table.key, each.now)}
    found = {identity(table, row): row for row in rows.read(table, [*wanted, *deleted], locks)}
    if not deleted.isdisjoint(found.keys() - wanted.keys()):
        raise NotRestored("the row still exists after the undo deleted it")
    if not wanted.keys() <= found.keys():
        raise NotRestored("the row is missing after the undo wrote it")
    # An INSERT trigger changed these columns, or they were inserted as NULL to break a cycle.
    wrong = {
        key: values
        for key, (each, row) in wanted.items()
        if each.now is None and (values := {name: image for name, image in row.items() if found[key][name] != image})
    }
    _count(capture, table, [rows.update(table, list(wrong.items()))], len(wrong))
    found |= {identity(table, row): row for row in rows.read(table, wrong, locks)}
    for key, (each, row) in wanted.items():
        actual = found[key]
        assigned = each.assigned.intersection(wrong[key]) if key in wrong else each.assigned
        for name in table.stored:
            if name in row and actual[name] != row[name]:
                if not _trigger_may_set(table, name, (each.now or row)[name], actual[name], now_s, is_assigned=name in assigned):
                    raise NotRestored(
                        f"the undo wrote {format_image(row[name])} to {name}, but the database stored {format_image(actual[name])}"
                    )
                yield TriggerOverride(table.qualified_name, key, name, row[name], actual[name])


def _trigger_may_set(table: Table, name: str, previous: object, actual: object, now_s: Callable[[], float], *, is_assigned: bool) -> bool:
    """Returns True if a trigger is allowed to replace the restored value with another value (`actual`).

    The undo then still counts as complete. `previous` is the value before the undo. docs/guides/transactions/at.md lists the accepted
    cases.
    """
    if not table.has_triggers:
        return False
    if _is_current_time(actual, now_s):
        return True
    if is_assigned:
        return False
    number, previous_number = _number(actual), _number(previous)
    if number is None or name in table.foreign or _AUTHOR.search(name):
        return True
    # Any other number may be business data, such as an amount.
    return previous_number is not None and number - previous_number in INCREMENTS


def _is_current_time(image: object, now_s: Callable[[], float]) -> bool:
    if (number := _number(image)) is not None:  # A Unix time in seconds, milliseconds or microseconds.
        return any(abs(float(number) / unit - now_s()) < NOW_TOLERANCE_S for unit in (1, 1e3, 1e6))
    with suppress(ValueError):
        time = datetime.fromisoformat(str(image))
        return abs(time.replace(tzinfo=time.tzinfo or UTC).timestamp() - now_s()) < NOW_TOLERANCE_S
    return False


def _number(image: object) -> Decimal | None:
    """Parses a column value as a number, or returns None if it is not one. PostgreSQL values arrive as text, and may include a currency
    symbol.
    """
    with suppress(InvalidOperation):
        if (number := Decimal(re.sub(r"[$€£,]", "", str(image)))).is_finite():
            return number
    return None
