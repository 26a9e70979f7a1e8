"""Detects writes that AT mode did not record, by comparing the database's own counters with what the statements account for.

This needs no knowledge of triggers, functions or views, so it also finds those that the user is not allowed to see.
"""

from collections import Counter
from collections.abc import Hashable, Iterable

from quorate.transactions.automatic.catalogue import Table
from quorate.transactions.automatic.dialect import Images
from quorate.transactions.automatic.sql import Sql


class Audit:
    """The audit of one connection. It covers the statements between `start` and `stop`."""

    def __init__(self, images: Images, sql: Sql) -> None:
        self._images = images
        self._sql = sql
        self._expected: Counter[Hashable] | None = None
        """The highest counts that the statements account for, or None while the audit is stopped."""
        self.has_unchecked = False
        """True if a statement that may have hidden writes has run since the last check."""

    def start(self, tables: Iterable[Table] = (), *, is_plain: bool = True) -> None:
        """Begins to count before a statement that writes these tables, unless it cannot have hidden writes."""
        if any(table.may_write_elsewhere for table in tables) or (self._images.has_hidden_writes and not is_plain):
            self.has_unchecked = True
            if self._expected is None:
                self._expected = self._images.count_writes(self._sql)

    def stop(self) -> None:
        """Discards the counts, because they include work that failed or was rolled back."""
        self._expected, self.has_unchecked = None, False

    def expect(self, table: Table, row_count: int, *, statement_count: int = 1) -> None:
        """Accounts for rows that were written. Rows that a foreign key changed have no statement of their own."""
        if self._expected is not None:
            self._expected[table.counter] += statement_count if self._images.counts_statements else row_count

    def check(self) -> str:
        """Describes the writes that nothing accounts for. The result is empty if there are none."""
        if self._expected is None or not self.has_unchecked:
            self.stop()
            return ""
        counted = self._images.count_writes(self._sql)
        excess, self._expected, self.has_unchecked = counted - self._expected, counted, False
        if not excess:
            return ""
        unit = "writing statement" if self._images.counts_statements else "row"
        parts = (f"{count} {unit}{'s' * (count > 1)}{f' of {table}' if table else ''}" for table, count in excess.items())
        verb = "ran" if self._images.counts_statements else "wrote"
        return f"a trigger, a function or a foreign key {verb} {' and '.join(parts)}, which no statement shows"
