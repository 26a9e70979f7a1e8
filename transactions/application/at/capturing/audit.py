"""Detects writes that AT mode did not record, by comparing the database's write counters with the writes expected from the statements.

The audit does not inspect triggers, functions or views. It therefore detects their writes even if the database user lacks the privileges to
see their definitions.
"""

from collections import Counter
from collections.abc import Hashable, Iterable

from quorate.transactions.application.at.catalog import QualifiedName, SchemaVersion, Table
from quorate.transactions.application.at.dialects.base import DeletionCounter, ImageDialect
from quorate.transactions.application.at.sql import SqlExecutor


class WriteAudit:
    """Audits the writes of one connection between calls to `start` and `stop`."""

    def __init__(self, images: ImageDialect, sql: SqlExecutor) -> None:
        self._images = images
        self._sql = sql
        self._expected: Counter[Hashable] | None = None
        """The highest counter values that the recorded statements can explain, or None while the audit is stopped."""
        self._reinserting: set[Hashable] = set()
        self.has_unchecked = False
        """True if a write may have happened since the last check."""
        self.is_continuous = False
        """True if the application can write directly through the driver at any time. The audit must then run without interruption."""
        self._has_gap = False

    def start(self, tables: Iterable[Table] = ()) -> None:
        """Starts counting writes before a statement that writes to `tables`. Does nothing if the statement cannot cause hidden writes."""
        if self._images.has_hidden_writes or self.is_continuous or any(table.may_write_elsewhere for table in tables):
            self.has_unchecked = True
            if self._expected is None:
                self._expected = self._images.count_writes(self._sql)

    def lock_table(self, qualified_name: QualifiedName) -> SchemaVersion:
        """Locks a table that is about to be written. If the counters can be read in the same round trip, `start` need not read them."""
        if self._expected is not None or not self._images.counts_while_locking:
            return self._images.lock_table(self._sql, qualified_name, is_written=True)
        version, self._expected = self._images.lock_and_count(self._sql, qualified_name)
        return version

    def stop(self) -> None:
        """Discards the write counts. It is called when the counts include work that failed or was rolled back."""
        self._has_gap |= self.is_continuous
        self._expected, self.has_unchecked = None, False

    def expect(self, table: Table, row_count: int, *, deleted_count: int = 0, statement_count: int = 1) -> None:
        """Adds `row_count` to the number of expected row writes. `deleted_count` says how many of those writes are deletions.

        For rows that are changed by a foreign key action, pass `statement_count=0`.
        """
        if self._expected is not None:
            self._expected[table.counter] += statement_count if self._images.counts_statements else row_count
            self._expected[DeletionCounter(table.counter)] += deleted_count

    def allow(self, table: Table, row_count: int) -> None:
        """Tolerates up to `row_count` additional writes that foreign key actions might cause.

        Does nothing if all tables share one write counter, because the allowance could then hide a trigger's writes.
        """
        if table.counter is not None:
            self.expect(table, row_count, statement_count=0)

    def allow_reinsertions(self, table: Table) -> None:
        """Tolerates extra insertions and deletions if their numbers are equal. PostgreSQL counts one insertion and one deletion when an
        upsert loses a race.
        """
        self._reinserting.add(table.counter)

    def guard(self) -> str:
        """Returns a statement that fails where `check` would find unexplained writes, or an empty string if `check` has to be called."""
        if self._expected is None or not self.has_unchecked or self.is_continuous or self._has_gap or self._reinserting:
            return ""
        return self._images.write_guard(self._expected)

    def guard_failure(self, message: str) -> str:
        """Describes the unexplained writes if `message` is the error of the `guard`, and returns an empty string otherwise."""
        return self._described(self._images.excess_writes(message))

    def check(self) -> str:
        """Returns a description of the unexplained writes, or an empty string if there are none."""
        if self._has_gap:
            return "a statement failed or was rolled back, so writes on the raw driver connection cannot be ruled out"
        if self._expected is None or not self.has_unchecked:
            self.stop()
            return ""
        counted = self._images.count_writes(self._sql)
        excess, self._expected, self.has_unchecked = counted - self._expected, counted, self.is_continuous
        unit = "write statement" if self._images.counts_statements else "row"
        parts = [
            f"{count} {unit}{'s' * (count > 1)}{f' of {table}' if table else ''}"
            for table, count in excess.items()
            if not isinstance(table, DeletionCounter) and not (table in self._reinserting and count == 2 * excess[DeletionCounter(table)])
        ]
        self._reinserting.clear()
        return self._described(" and ".join(parts))

    def _described(self, writes: str) -> str:
        if not writes:
            return ""
        cause = "the raw driver connection or a trigger" if self.is_continuous else "a trigger, a function or a foreign key"
        return f"{cause} {'ran' if self._images.counts_statements else 'wrote'} {writes}, which AT mode did not record"
