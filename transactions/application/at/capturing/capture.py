"""Code that is shared by the capture of INSERT, UPDATE and DELETE statements."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from sqlalchemy.engine import Connection

from quorate.transactions.application.at.capturing.audit import WriteAudit
from quorate.transactions.application.at.capturing.dependents import Dependents, by_identity
from quorate.transactions.application.at.catalog import Catalog, ReferentialAction, Table, cannot_undo
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.record import Change
from quorate.transactions.application.at.rows import Row, RowAccess, is_anonymous
from quorate.transactions.application.at.sql import BoundStatement, Result, SqlExecutor, Values


class WrittenRows(NamedTuple):
    """The rows that a statement wrote in one table, including rows whose values did not change."""

    table: Table
    columns: Collection[str]
    """The columns that the statement assigned."""
    changes: list[Change]


class CaptureResult(NamedTuple):
    result: Result
    """The result that the application's statement would have returned without AT mode."""
    written: list[WrittenRows]


class CaptureContext:
    """Holds the SQL executor, row access, catalog and audit of one local transaction."""

    def __init__(self, images: ImageDialect, connection: Connection) -> None:
        self.images = images
        self.sql = SqlExecutor(connection)
        self.rows = RowAccess(images, self.sql)
        self.catalog = Catalog(images, self.sql)
        self.audit = WriteAudit(images, self.sql)
        self.write_count = 0
        """The number of write statements that the application has run."""
        self.cascaded: set[Table] = set()
        """The tables whose rows foreign key actions may have changed since this set was last cleared."""

    def write(self, table: Table, text: str, *, row_count: int = 0, deletes: bool = False) -> Result:
        """Runs the application's statement and audits its writes. `row_count` is used if the driver does not report a row count."""
        self.audit.start([table])
        result = self.sql.execute(text + table.comment)
        self.write_count += 1
        count = result.rowcount if result.rowcount >= 0 else row_count
        self.audit.expect(table, count, deleted_count=count * deletes)
        return result

    def write_batch(self, table: Table, text: str, batch: Sequence[Values], *, deletes: bool) -> Result:
        """Runs the application's statement once for each set of values, and audits the writes."""
        self.audit.start([table])
        self.write_count += 1  # A batch that fails can have written some of its rows.
        text += table.comment
        count = self.sql.execute_all([BoundStatement(text, values) for values in batch])
        self.audit.expect(table, count, deleted_count=count * deletes, statement_count=len(batch))
        return Result(None, [], count)

    def check_no_cascade(self, table: Table, changes: Sequence[Change], followed: Collection[str]) -> None:
        """Raises BadRequest if an update cascaded to dependent rows that were not captured before the statement ran.

        The `followed` argument lists the columns whose dependent rows were captured.
        """
        others = table.referenced.difference(followed)
        changed = {name for before, after in changes if before and after for name in others if before[name] != after[name]}
        for reference in self.catalog.references(table, is_update=True) if changed else ():
            if reference.on_update is not ReferentialAction.NONE and not changed.isdisjoint(reference.referenced):
                reason = (
                    f"an upsert, a trigger or a generated column changed a value that {reference.table[1]} references with an ON "
                    "UPDATE action"
                )
                raise cannot_undo(table.name, reason)

    def read_back(self, dependents: dict[Table, Dependents]) -> list[WrittenRows]:
        """Rereads the dependent rows and returns the changes that foreign key actions made to them."""
        found = []
        self.cascaded.update(dependents)
        for table, reached in dependents.items():
            before = [row for rows in reached.rows.values() for row in rows]
            after = self.rows.read(table, reached.rows, self.images.update_locks)
            changes = [change for change in differences(table, before, after) if change.before != change.after]
            self.audit.allow(table, reached.reached.total() - len(before))
            deleted_count = sum(change.after is None for change in changes)
            self.audit.expect(table, len(changes), deleted_count=deleted_count, statement_count=0)
            found.append(WrittenRows(table, reached.written, changes))
        return found


def differences(table: Table, before: Sequence[Row], after: Sequence[Row]) -> list[Change]:
    """Matches each row's before image with its after image. A row with only a before image was deleted, and a row with only an after image
    was inserted.
    """
    unpaired = by_identity(table, after)
    changes = []
    for each, rows in by_identity(table, before).items():
        for row in rows:
            partner = unpaired[each].pop() if unpaired.get(each) else None
            if partner is None or not is_anonymous(table.key, row):
                changes.append(Change(row, partner))
    return changes + [Change(None, row) for rows in unpaired.values() for row in rows]
