"""Performs a dry run of a session's undo before the session commits.

A change that cannot be undone is therefore refused immediately, instead of being discovered during a rollback.
"""

from collections.abc import Collection, Hashable, Sequence

from quorate.transactions.application.at.capturing.capture import CaptureContext, WrittenRows
from quorate.transactions.application.at.catalog import Table, cannot_undo
from quorate.transactions.application.at.record import TableChanges, UndoStep
from quorate.transactions.application.at.restoring.undo import undo_locked
from quorate.transactions.application.at.restoring.writer import NotRestored, attempt
from quorate.transactions.application.at.syntax.statement import Kind


def forms_of(written: WrittenRows) -> set[Hashable]:
    """Returns the kinds of statement that are needed to undo the changes. An UPDATE is represented by the set of columns that
    it assigns.
    """
    columns = frozenset(written.columns)
    return {
        Kind.DELETE if before is None else Kind.INSERT if after is None else columns for before, after in written.changes if before != after
    }


def needs_dry_run(written: WrittenRows) -> bool:
    """Returns True if the undo of these changes has to be tested with a dry run.

    An undo can fail for lack of a privilege, or it can fire triggers that the original statement did not fire. One successful dry run for
    each kind of change is enough to rule out both problems, unless triggers or row-level security make the result depend on the rows.
    """
    table, forms = written.table, forms_of(written)
    return bool(forms) and (table.has_row_security or not forms.isdisjoint(table.triggered) or not forms <= table.dry_run_forms)


def _is_plain_log(table: Table) -> bool:
    """Returns True if the table has no key, no triggers and no row-level security. The undo then behaves the same for every row."""
    return not (table.key or table.triggered or table.has_row_security)


def dry_run_undo(capture: CaptureContext, steps: Sequence[UndoStep], written: Sequence[WrittenRows]) -> None:
    """Performs a dry run of the undo. Raises BadRequest if the undo would currently fail."""
    inserted = {each.table for each in written if Kind.DELETE in forms_of(each)}
    for table in inserted:
        capture.catalog.references(table)  # This refuses a DELETE whose cascades are hidden.
    logs = set(filter(_is_plain_log, inserted))
    # The dry run does not delete the new rows of a table without a key. If those rows can reference other new rows, the referenced rows
    # must not be deleted either.
    if problem := _try_undo(capture, steps, inserted if any(table.foreign for table in logs) else logs):
        names = ", ".join(dict.fromkeys(each.table.name for each in written))
        raise cannot_undo(names, f"the session will not commit, because a dry run of its undo failed: {problem}")
    for each in written:
        each.table.dry_run_forms.update(forms_of(each))


def _try_undo(capture: CaptureContext, steps: Sequence[UndoStep], keeping: Collection[Table]) -> str:
    """Undoes the steps and then rolls the undo back.

    Returns a description of the first row that could not be restored, or an empty string if all rows were restored.

    For the tables listed in `keeping`, the function only checks that a DELETE is allowed. It does not delete the rows that were inserted
    into them, because finding those rows would scan and lock other rows.
    """
    try:
        for table in keeping:
            with attempt(capture):
                capture.sql.execute(f"DELETE FROM {table.sql} WHERE 1 = 0")
    except NotRestored as reason:
        return str(reason)
    capture.audit.stop()
    qualified_names = {table.qualified_name for table in keeping}

    def reduced(table: TableChanges) -> TableChanges:
        return table._replace(changes=[change for change in table.changes if change.before or table.qualified_name not in qualified_names])

    done = undo_locked(capture, [UndoStep(settings, list(map(reduced, tables))) for settings, tables in steps], ())
    capture.sql.execute("ROLLBACK TO SAVEPOINT quorate_undo")
    return done.differences[0].text if done.differences else ""
