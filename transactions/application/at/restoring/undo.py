"""Undoes the steps of a committed local transaction in reverse order.

A row is restored only if it still matches its after image, and the write is kept only if writer.py has verified it. Every other row is left
unchanged and reported, and the transaction's outcome is then `mixed`.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace

from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.capturing.dependents import by_identity
from quorate.transactions.application.at.catalog import QualifiedName, Table
from quorate.transactions.application.at.record import Change, TableChanges, UndoStep
from quorate.transactions.application.at.restoring.differences import Difference, describe_differences, dirty_write, not_restored
from quorate.transactions.application.at.restoring.writer import NotRestored, Restoration, TriggerOverride, attempt, restore
from quorate.transactions.application.at.rows import Identity, Row, identity, is_anonymous

FAILED_ATTEMPTS_MAX = 5_000
"""The maximum number of failed attempts to restore groups of rows in one pass.

The limit applies to two searches: one for a row order that satisfies the constraints, and one for the rows that the database rejects.
"""

Failure = tuple[Restoration, str]


def undo(capture: CaptureContext, steps: Sequence[UndoStep], later: Sequence[UndoStep] = ()) -> UndoPass:
    """Undoes the steps within the connection's transaction. Transient errors propagate, so that the caller can retry.

    `later` holds the changes of later branches that were not undone.
    """
    for step in steps[:-1]:  # Lock the rows in statement order, as other sessions do. Locking them in reverse order would cause deadlocks.
        with suppress(NotRestored), attempt(capture), capture.images.using(capture.sql, step.settings):
            for recorded in step.tables:
                if recorded.key:
                    _lock(capture, table := _current_table(capture, recorded), _stored_changes(table, recorded), recorded.written)
    return undo_locked(capture, steps, later)


def undo_locked(capture: CaptureContext, steps: Sequence[UndoStep], later: Sequence[UndoStep]) -> UndoPass:
    """Sets the savepoint `quorate_undo` and undoes the steps. The caller has already locked the rows."""
    capture.sql.execute("SAVEPOINT quorate_undo")
    # The statements may have relied on deferred constraints. If a constraint fails at the end, only an immediate check identifies the row.
    capture.images.defer_constraints(capture.sql, deferred=True)
    done = UndoPass(capture, later).run(steps)
    if capture.images.language != "postgres":
        return done
    try:
        with attempt(capture):
            if done.has_fired_triggers:
                capture.audit.start()
            capture.images.defer_constraints(capture.sql, deferred=False)
            if hidden := capture.audit.check():
                raise NotRestored(hidden)
    except NotRestored:
        capture.sql.execute("ROLLBACK TO SAVEPOINT quorate_undo")
        capture.catalog.reset()
        capture.images.defer_constraints(capture.sql, deferred=False)
        return UndoPass(capture, later).run(steps)
    return done


class UndoPass:
    """One pass over the steps of an undo record."""

    def __init__(self, capture: CaptureContext, later: Sequence[UndoStep]) -> None:
        self.differences: list[Difference] = []
        self.remaining: list[UndoStep] = []
        """The changes that were not undone."""
        self.has_fired_triggers = False
        self._capture = capture
        self._blocked_rows = {key for step in later for table in step.tables for key in _keys(table)}
        """The rows for which a change could not be undone. Earlier changes to these rows must not be undone either."""
        self._overridden: dict[tuple[QualifiedName, Identity], dict[str, TriggerOverride]] = {}
        self._failed_count = 0

    def run(self, steps: Sequence[UndoStep]) -> UndoPass:
        for step in reversed(steps):
            with ExitStack() as settings:
                self._undo_step(self.adjusted(step), settings)
        return self

    @property
    def description(self) -> str:
        return describe_differences(self.differences)

    @property
    def has_overridden(self) -> bool:
        return any(self._overridden.values())

    def adjusted(self, step: UndoStep) -> UndoStep:
        """Returns an earlier step, with its after images updated to the values that triggers set during this undo.

        Without this adjustment, those values would be mistaken for dirty writes.
        """
        if not self.has_overridden:
            return step

        def adjust(table: TableChanges, before: Row | None, after: Row | None) -> Change:
            if after is None or not (columns := self._overridden.get((table.qualified_name, _key(table, after)))):
                return Change(before, after)
            used = [columns.pop(name) for name in after if name in columns]
            return Change(before, after | {each.column: each.actual for each in used if after[each.column] == each.wanted})

        return UndoStep(step.settings, [table._replace(changes=[adjust(table, *each) for each in table.changes]) for table in step.tables])

    def _undo_step(self, step: UndoStep, settings: ExitStack) -> None:
        try:
            with attempt(self._capture):
                settings.enter_context(self._capture.images.using(self._capture.sql, step.settings))
        except NotRestored as reason:  # For example, the database role that the session used has been revoked.
            self.remaining.insert(0, step)
            for recorded in step.tables:
                self._keep_all(recorded, str(reason))
            return
        kept = [recorded._replace(changes=[]) for recorded in step.tables]
        pending: list[Restoration] = []
        origins: dict[int, TableChanges] = {}
        for recorded, rest in zip(step.tables, kept):
            try:
                with attempt(self._capture):
                    table = _current_table(self._capture, recorded)
                    changes = _stored_changes(table, recorded)
                    now = _lock(self._capture, table, changes, recorded.written)
            except NotRestored as reason:
                rest.changes.extend(recorded.changes)
                self._keep_all(recorded, str(reason))
                continue
            for change in changes:
                current = now.get(identity(table, change.after or change.before or {}), [])
                outcome = self._compare(table, change, current, recorded.written)
                if isinstance(outcome, Restoration):
                    pending.append(outcome)
                    origins[id(outcome)] = rest
                elif outcome is not None:
                    self._keep(rest, table, change, outcome)
        for restoration, why in self._restore_in_any_order(pending):
            table, change = restoration[:2]
            table.dry_run_forms.clear()  # Something outside the schema version has changed, such as a privilege.
            self._keep(origins[id(restoration)], table, change, not_restored(table, change, why))
        if kept := [rest for rest in kept if rest.changes]:
            self.remaining.insert(0, UndoStep(step.settings, kept))

    def _keep_all(self, table: TableChanges, why: str) -> None:
        self._blocked_rows.update(_keys(table))
        self.differences.append(Difference(f"{len(table.changes)} of the rows of {table.qualified_name[1]}: {why}", False))

    def _keep(self, rest: TableChanges, table: Table, change: Change, difference: Difference) -> None:
        rest.changes.append(change)
        if difference.text or not self.differences:
            self.differences.append(
                difference if difference.text else not_restored(table, change, "a later change to the row was not undone")
            )
        self._blocked_rows.update((table.qualified_name, identity(table, row)) for row in change if row is not None)

    def _compare(self, table: Table, change: Change, current: list[Row], written: Sequence[str]) -> Restoration | Difference | None:
        """Compares the current row with its after image, and decides how to undo the change.

        Returns a `Restoration` if the row can be restored, a `Difference` if the row must be left unchanged, or None if there is nothing to
        do.
        """
        before, after = change
        row = after or before or {}
        anonymous = is_anonymous(table.key, row)
        if not anonymous and (table.qualified_name, identity(table, row)) in self._blocked_rows:
            return Difference("", True)
        if len(current) > 1 and not anonymous:
            return not_restored(table, change, "several rows now have the same key")
        now = current[0] if current else None
        if after is None:
            if now is None or anonymous:
                return Restoration(table, change, None, row, frozenset(row))
            return dirty_write(table, change, now)
        if now is None:
            return dirty_write(table, change, None)
        different = _changed_columns(after, now)
        if own := [name for name in different if before is None or name in written or identity(table, before) != identity(table, after)]:
            return dirty_write(table, change, now, own)
        if before is None:
            return Restoration(table, change, now, None, frozenset(), len(current))
        values = {name: image for name, image in before.items() if image != after[name] and name not in different}
        return Restoration(table, change, now, values, frozenset(written)) if values else None

    def _restore_in_any_order(self, pending: list[Restoration]) -> list[Failure]:
        """Restores the rows in an order that the constraints accept, and returns the failures.

        Rows that fail are retried in reverse order for as long as each attempt restores at least one more row.
        """
        if not pending or not self._restore(pending):
            return []
        while True:
            failures = self._restore_parts(pending[::-1])
            if not failures:
                return []
            if len(failures) == len(pending):
                return failures if self._restore(pending, breaks_cycles=True) else []
            pending = [restoration for restoration, _ in failures]

    def _restore_parts(self, group: list[Restoration]) -> list[Failure]:
        """Restores a group of rows. If that fails, bisects the group recursively and returns the individual rows that cannot be
        restored.
        """
        if not (why := self._restore(group)):
            return []
        if len(group) == 1 or self._failed_count > FAILED_ATTEMPTS_MAX:
            return [(restoration, why) for restoration in group]
        return self._restore_parts(group[: len(group) // 2]) + self._restore_parts(group[len(group) // 2 :])

    def _restore(self, group: Sequence[Restoration], *, breaks_cycles: bool = False) -> str:
        """Restores a group of rows. Returns the reason for a failure, or an empty string on success."""
        try:
            with attempt(self._capture):
                overridden = restore(self._capture, group, breaks_cycles=breaks_cycles)
        except NotRestored as reason:
            self._failed_count += 1
            return str(reason)
        self.has_fired_triggers |= any(each.table.has_triggers for each in group)
        for each in overridden:
            columns = self._overridden.setdefault((each.qualified_name, each.row), {})
            earlier = columns.get(each.column)
            columns[each.column] = each._replace(wanted=earlier.wanted) if earlier and earlier.actual == each.wanted else each
        return ""


def _lock(capture: CaptureContext, table: Table, changes: Sequence[Change], written: Sequence[str]) -> dict[Identity, list[Row]]:
    """Reads and locks the current rows.

    If the undo might delete a row or restore a referenced column, a stronger lock is taken to prevent new foreign key references to the
    row.
    """
    images = capture.images
    is_referenced = any(change.before is None for change in changes) or not table.referenced.isdisjoint(written)
    wanted = [identity(table, row) for before, after in changes if (row := after or before) and (after or not is_anonymous(table.key, row))]
    return by_identity(table, capture.rows.read(table, wanted, images.locks if is_referenced else images.update_locks))


def _key(table: TableChanges, row: Row) -> Identity:
    return tuple((name, row[name]) for name in table.key)


def _keys(table: TableChanges) -> Iterator[tuple[QualifiedName, Identity]]:
    return ((table.qualified_name, _key(table, row)) for change in table.changes for row in change if row)


def _changed_columns(written: Row, now: Row) -> list[str]:
    """Returns the columns that another writer has changed since the commit. This check keeps the undo from overwriting that writer's
    changes.
    """
    return [name for name, image in written.items() if now[name] != image]


def _current_table(capture: CaptureContext, recorded: TableChanges) -> Table:
    """Returns the table's current definition, restricted to the columns in the undo record.

    A migration might have changed the table since the record was written. Columns that have been dropped are not restored.
    """
    table = capture.catalog.table(recorded.qualified_name)
    if table.stored == recorded.columns and table.key == recorded.key:
        return table
    dropped, added = set(recorded.columns) - table.columns.keys(), set(table.stored) - set(recorded.columns)
    needed = {name for change in recorded.changes for name in change.before or () if added}.union(recorded.key)
    needed.update(name for _, after in recorded.changes if after and is_anonymous(recorded.key, after) for name in after)
    if missing := dropped & needed:
        raise NotRestored(f"the table no longer has a column named {' or '.join(sorted(missing))}; it was dropped or renamed")
    required = sorted(name for name in added if table.columns[name].is_required)
    if required and any(change.after is None for change in recorded.changes):
        raise NotRestored(
            f"a deleted row cannot be reinserted, because the table has new NOT NULL columns without a default: {', '.join(required)}"
        )
    columns = {name: column for name, column in table.columns.items() if name not in added or name in table.referenced}
    return replace(table, key=recorded.key, columns=columns, foreign=table.foreign - added)


def _stored_changes(table: Table, recorded: TableChanges) -> list[Change]:
    """Returns the changes, omitting any column that has been dropped or has become a generated column."""
    return [Change(*(row and {name: row[name] for name in row if name in table.stored} for row in change)) for change in recorded.changes]
