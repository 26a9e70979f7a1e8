"""Matches an undo record with a table whose definition may have changed since the record was written."""

from dataclasses import replace

from quorate.transactions.at.capturing.capture import Capture
from quorate.transactions.at.catalogue import Table
from quorate.transactions.at.record import Change, TableChanges
from quorate.transactions.at.restoring.attempts import NotRestored
from quorate.transactions.at.rows import is_anonymous


def current_table(capture: Capture, recorded: TableChanges) -> Table:
    """Returns the current definition, limited to what the record knows. Columns that were dropped since then need no value."""
    table = capture.catalogue.table(recorded.place)
    if table.stored == recorded.columns and table.key == recorded.key:
        return table
    dropped, added = set(recorded.columns) - table.columns.keys(), set(table.stored) - set(recorded.columns)
    needed = {name for change in recorded.changes for name in change.before or () if added}.union(recorded.key)
    needed.update(name for _, after in recorded.changes if after and is_anonymous(recorded.key, after) for name in after)
    if missing := dropped & needed:
        raise NotRestored(f"the column {', '.join(sorted(missing))} was dropped or renamed")
    required = sorted(name for name in added if table.columns[name].is_required)
    if required and any(change.after is None for change in recorded.changes):
        raise NotRestored(f"the new column {', '.join(required)} has no default")
    columns = {name: column for name, column in table.columns.items() if name not in added or name in table.referenced}
    return replace(table, key=recorded.key, columns=columns, foreign=table.foreign - added)


def stored_changes(table: Table, recorded: TableChanges) -> list[Change]:
    """Returns the changes without the columns that the table no longer stores."""
    return [Change(*(row and {name: row[name] for name in row if name in table.stored} for row in change)) for change in recorded.changes]
