"""Runs an application's statements in its local transaction, and records the images that are needed to undo them.

The application gets the same results as from a plain transaction. The local transaction may commit only if every write is recorded and the
undo record is known to be usable.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from quorate.errors import BadRequest, Refused, own_refusal
from quorate.transactions.application.at.capturing.batches import Part, can_join, is_joined_by_driver, joined, parts
from quorate.transactions.application.at.capturing.capture import CaptureContext, WrittenRows
from quorate.transactions.application.at.capturing.inserts import insert
from quorate.transactions.application.at.capturing.locking_reads import WaitForRows, read_locking
from quorate.transactions.application.at.capturing.modifications import modify, modify_locked_rows
from quorate.transactions.application.at.capturing.skipped_rows import wait_for_skipped
from quorate.transactions.application.at.catalog import Settings, Table
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.record import Change, TableChanges, UndoStep, check_record_size
from quorate.transactions.application.at.restoring.dry_run import dry_run_undo, forms_of, needs_dry_run
from quorate.transactions.application.at.rows import Identity, batch_size, identity, in_batches
from quorate.transactions.application.at.sql import MARKER, Result, Values
from quorate.transactions.application.at.syntax.analysis import Analysis, analyze
from quorate.transactions.application.at.syntax.statement import Insert, Kind, LockingRead, Modification, Savepoint
from quorate.transactions.application.at.syntax.tokens import ParameterKey
from quorate.transactions.application.sql.sqlalchemy_internals import has_backslash_escapes
from quorate.transactions.application.sql.visibility import check_independent

_CUSTOM_SETTING = re.compile(r"\w+(\.\w+)+")


class RecordedStatement(NamedTuple):
    """The effect of one statement."""

    settings: Settings
    written: list[WrittenRows]


class Recorder:
    """Runs and records the statements of one local transaction."""

    _has_just_captured = False
    """True if the application's previous statement was followed by queries of the recorder."""

    def __init__(self, images: ImageDialect, connection: Connection, check_free: WaitForRows) -> None:
        self.recorded: list[RecordedStatement] = []
        self.refusal: Exception | None = None
        """An error that occurred after a statement had already written rows.

        The error prevents the commit even if the application catches it. Only a rollback to a savepoint clears the error.
        """
        self._capture = CaptureContext(images, connection)
        self._check_free = check_free
        self._savepoints: list[tuple[str, int]] = []
        """The name of each open savepoint, and the length of `recorded` when it was set."""

    def run(self, text: str, parameters: Any) -> Result | None:
        """Runs a statement and returns its result. Returns None, without running the statement, if the caller should run it unchanged."""
        capture = self._capture
        statement = self._analyze_and_bind(text, parameters).statement
        if isinstance(statement, Insert | Modification):
            return self._write(statement)
        if isinstance(statement, Savepoint):
            self._on_savepoint(statement)
            return None
        if statement.is_query:  # Any query can call a function, for example through a view.
            capture.audit.start()
        if statement.may_change_settings and capture.images.language == "postgres":
            capture.catalog.reset()
            names = (MARKER.sub(lambda found: str(capture.sql.values[int(found[1])]), name.strip()) for name in statement.sets)
            capture.catalog.custom_settings.update(name for name in names if _CUSTOM_SETTING.fullmatch(name))
        if isinstance(statement, LockingRead) and capture.images.locks:
            return read_locking(capture, statement, self._check_free)
        return None

    def run_many(self, text: str, many: Sequence[Any]) -> Result | None:
        """Runs a statement once for each set of parameters, as `run` does for one set."""
        statement, keys = self._analyze_and_bind(text, many[0])
        if not isinstance(statement, Insert | Modification):
            self._capture.audit.start()
            return None
        batch = [_values(keys, parameters) for parameters in many]
        write_count = self._capture.write_count
        try:
            self._lock_table(statement)
            if isinstance(statement, Modification):
                counts = [self._modify_rows(statement, part) for part in parts(self._capture, statement, batch)]
            elif is_joined_by_driver(self._capture, statement):
                counts = in_batches(partial(self._insert_joined, statement), batch, len(keys))
            elif can_join(self._capture, statement):
                counts = [self._insert_rows(statement, rows) for rows in batched(batch, batch_size(len(keys)), strict=False)]
            else:
                counts = [self._write_each(statement, batch)]
        except BadRequest as refusal:
            if self._capture.write_count != write_count:  # Part of the batch has already run.
                self.refusal = refusal
            raise
        return Result(None, [], sum(counts))

    def _insert_joined(self, statement: Insert, batch: Sequence[Values]) -> int:
        if self.refusal is not None:  # `in_batches` must not repeat a statement that has written rows.
            raise self.refusal
        return self._write(joined(self._capture, statement, batch)).rowcount

    def _insert_rows(self, statement: Insert, batch: Sequence[Values]) -> int:
        result = self._write_together(joined(self._capture, statement, batch))
        return self._write_each(statement, batch) if result is None else result.rowcount

    def _modify_rows(self, statement: Modification, part: Part) -> int:
        result = self._write_together(statement, part) if part.locked else None
        return self._write_each(statement, part.batch) if result is None else result.rowcount

    def _write_each(self, statement: Insert | Modification, batch: Sequence[Values]) -> int:
        row_count = 0
        for values in batch:
            self._capture.sql.values = list(values)
            row_count += max(0, self._write(statement).rowcount)
        return row_count

    def _write_together(self, statement: Insert | Modification, part: Part | None = None) -> Result | None:
        """Runs several statements of a batch together. Returns None if they have been rolled back and must run one at a time.

        If the transaction can continue after an error, the statements before the failed one must remain, and must be recorded and audited.
        """
        capture, sql = self._capture, self._capture.sql
        if not capture.images.continues_after_errors:
            return self._write(statement, part)
        if capture.audit.has_unchecked:
            self._check_audit()
        driver_error, write_count = sql.connection.dialect.loaded_dbapi.Error, capture.write_count
        sql.execute("SAVEPOINT quorate_batch")
        try:
            result = self._write(statement, part)
        except (BadRequest, Refused, driver_error) as error:
            try:
                sql.execute("ROLLBACK TO SAVEPOINT quorate_batch")
            except driver_error:  # The connection or the whole transaction is lost.
                raise error from None
            self.refusal, capture.write_count = None, write_count
            capture.catalog.reset()
            if isinstance(error, driver_error) and capture.images.is_transient(error):  # A lock must not be waited for twice.
                raise
            result = None
        sql.execute("RELEASE SAVEPOINT quorate_batch")
        return result

    def watch_driver(self) -> None:
        """Audits the rest of the transaction continuously, because the application has obtained the raw driver connection."""
        self._capture.audit.is_continuous = True
        self._capture.audit.start()

    def _analyze_and_bind(self, text: str, parameters: Any) -> Analysis:
        """Analyzes the statement, and binds its parameters to its markers."""
        sql = self._capture.sql
        dialect = sql.connection.dialect
        style = "" if parameters is None else dialect.paramstyle
        escapes = self._capture.images.language != "mysql" or has_backslash_escapes(dialect)
        statement, keys = analyze(text, self._capture.images.language, style, backslash_escapes=escapes)
        if self.refusal is not None and statement.kind is not Kind.ROLLBACK_TO:
            raise self.refusal
        is_captured = isinstance(statement, Insert | Modification | LockingRead)
        if (is_captured or self._has_just_captured) and self._capture.images.language == "mysql":
            check_independent(text, "AT mode runs its own statements around writes and locking reads", "use the result's rowcount, or XA")
        self._has_just_captured = is_captured
        if statement.kind is not Kind.READ or statement.sets:
            sql.values = _values(keys, parameters)
        return Analysis(statement, keys)

    def _lock_table(self, statement: Insert | Modification) -> None:
        capture = self._capture
        if capture.images.counts_while_locking:
            name = (statement.target if isinstance(statement, Insert) else statement.targets[0])[:2]
            capture.catalog.table(name, lock=partial(capture.audit.lock_table, name))

    def _write(self, statement: Insert | Modification, part: Part | None = None) -> Result:
        capture = self._capture
        # On a database where an error aborts the transaction, it is enough to check the audit before each savepoint and before the commit.
        checks_each = capture.images.continues_after_errors
        if checks_each and capture.audit.has_unchecked:
            self._check_audit()
        write_count = capture.write_count
        try:
            self._lock_table(statement)
            if isinstance(statement, Insert):
                result, written = insert(capture, statement)
            elif part is not None and part.locked is not None:
                result, written = modify_locked_rows(capture, statement, [part.locked], part.batch)
            else:
                result, written = modify(capture, statement)
            if checks_each:
                self._check_audit()
            wait_for_skipped(capture, statement, written, self._check_free)
            if written := [each for each in written if each.changes]:
                settings = {name: value for each in written for name, value in capture.catalog.settings(each.table).items()}
                self.recorded.append(RecordedStatement(settings, written))
        except BaseException as error:
            if checks_each:
                capture.audit.stop()
            if capture.write_count != write_count:
                self.refusal = (
                    error if isinstance(error, BadRequest | Refused) else own_refusal(f"a statement could not be recorded: {error!r}")
                )
            raise
        return result

    def _check_audit(self) -> None:
        if hidden := self._capture.audit.check():
            self.refusal = _unrecorded(hidden)
            raise self.refusal

    def _on_savepoint(self, statement: Savepoint) -> None:
        if statement.kind is Kind.SAVEPOINT:
            self._check_audit()
            self._savepoints.append((statement.name, len(self.recorded)))
            return
        names = [name for name, _ in self._savepoints]
        if statement.name not in names:
            return  # The database reports the error.
        index = len(names) - 1 - names[::-1].index(statement.name)
        if statement.kind is Kind.ROLLBACK_TO:
            del self.recorded[self._savepoints[index][1] :]
            self.refusal = None
            self._capture.audit.stop()
            self._capture.catalog.reset()
        del self._savepoints[index + (statement.kind is Kind.ROLLBACK_TO) :]

    # Finishing the local transaction

    def locked_rows(self) -> list[tuple[Table, Identity]]:
        """Returns the rows that need a global row lock."""
        rows = [
            (table, identity(table, row))
            for table, _, changes in self._written()
            for change in changes
            for row in change
            if row is not None
        ]
        return list(dict.fromkeys(rows))

    def steps(self) -> list[UndoStep]:
        """Returns the steps of the undo record.

        Consecutive statements of the same form that write different rows are merged into one step, which makes the undo faster.
        """
        steps: list[UndoStep] = []
        seen: set[Identity] = set()
        last_form: object = None
        for settings, written in self.recorded:
            tables = [each for each in map(_reduced, written) if each.changes]
            if not tables:
                continue
            if len(self.recorded) == 1:
                return [UndoStep(settings, tables)]
            table, _, changes = written[0]
            rows = {identity(table, row) for change in changes for row in change if row is not None}
            form = (settings, tables[0][:-1], forms_of(written[0])) if len(written) == 1 else None
            if form is not None and form == last_form and seen.isdisjoint(rows):
                steps[-1].tables[0].changes.extend(tables[0].changes)
                seen |= rows
            else:
                steps.append(UndoStep(settings, tables))
                seen, last_form = rows, form
        return steps

    def guard(self) -> str | None:
        """Returns the SQL that does the work of `finish` if it is sent just before the COMMIT, or None if `finish` has to be called.

        The SQL is empty if there is nothing to check.
        """
        audit = self._capture.audit
        if audit.is_continuous or self._has_deferred_work() or any(map(needs_dry_run, self._written())):
            return None
        if self._capture.sql.has_packet_limit and self.recorded:
            return None
        return (audit.guard() or None) if audit.has_unchecked else ""

    def guard_refusal(self, error: Refused) -> BadRequest | None:
        """Returns the error for the application if the `guard` made the commit fail, and None otherwise."""
        hidden = self._capture.audit.guard_failure(error.message)
        return _unrecorded(hidden) if hidden else None

    def finish(self, steps: Sequence[UndoStep]) -> None:
        """Runs the final checks after the application's last statement. Raises BadRequest if the session's changes cannot be undone."""
        capture = self._capture
        check_record_size(capture.sql, steps)
        is_unproven = any(map(needs_dry_run, self._written()))
        if is_unproven or self._has_deferred_work():
            if self._has_deferred_work():
                capture.audit.start()
            capture.images.defer_constraints(capture.sql, deferred=False)
        self._check_audit()
        if is_unproven:
            capture.audit.is_continuous = False
            dry_run_undo(capture, steps, self._written())

    def _has_deferred_work(self) -> bool:
        return self._capture.images.language == "postgres" and any(each.table.has_triggers for each in self._written())

    def _written(self) -> list[WrittenRows]:
        return [each for recorded in self.recorded for each in recorded.written]


def _values(keys: Sequence[ParameterKey], parameters: Any) -> list[Any]:
    """Returns the value of each parameter marker."""
    try:
        return [parameters[key if isinstance(key, int) or isinstance(parameters, Mapping) else index] for index, key in enumerate(keys)]
    except LookupError as missing:
        raise BadRequest(f"a parameter of the statement has no value ({missing}); the statement takes {len(keys)} parameters") from None


def _unrecorded(hidden: str) -> BadRequest:
    return BadRequest(f"AT mode cannot undo this session, so it will not commit: {hidden}")


def _reduced(written: WrittenRows) -> TableChanges:
    """Returns the changes in the compact form that the undo record stores.

    Unchanged rows are omitted. For an updated row, only the key and the changed columns are kept.
    """
    table = written.table
    changes = []
    for change in written.changes:
        before, after = change
        if before == after:
            continue
        names: Sequence[str] = table.stored
        if before is not None and after is not None and identity(table, before) == identity(table, after):
            names = [name for name in names if name in before and (name in table.key or before[name] != after[name])]
        if len(names) < len(before or after or ()):
            change = Change(before and {name: before[name] for name in names}, after and {name: after[name] for name in names})
        changes.append(change)
    return TableChanges(
        table.qualified_name, table.stored, table.key, tuple(name for name in table.stored if name in written.columns), changes
    )
