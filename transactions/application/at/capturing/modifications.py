"""Captures the row images of UPDATE and DELETE.

In the general case, the target rows and their foreign key dependents are read and locked first. The statement is then restricted to exactly
those rows and executed. Finally, the rows are read again. On PostgreSQL, the common cases need only one statement, which returns the
images.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from quorate.errors import own_refusal
from quorate.transactions.application.at.capturing.capture import CaptureContext, CaptureResult, WrittenRows, differences
from quorate.transactions.application.at.capturing.dependents import AffectedRows, check_row_count, dependents
from quorate.transactions.application.at.catalog import Table, cannot_undo
from quorate.transactions.application.at.record import Change
from quorate.transactions.application.at.rows import Identity, Row, identity, is_anonymous, labelled
from quorate.transactions.application.at.sql import Values
from quorate.transactions.application.at.syntax.statement import Kind, Modification, Source


class Target(NamedTuple):
    source: Source
    table: Table
    assigned: dict[str, str] | None
    """The expression for each assigned column, or None for a DELETE."""

    @property
    def has_actions(self) -> bool:
        """True if foreign key actions may change other rows."""
        return bool(self.table.referenced if self.assigned is None else self.table.referenced & self.assigned.keys())


class SelectedRows(NamedTuple):
    """The rows that a statement is about to write in one table."""

    target: Target
    rows: list[Row]
    new_keys: dict[Identity, Identity]
    """The new key of each row whose key the statement changes."""


def targets_of(capture: CaptureContext, statement: Modification, *, is_written: bool = True) -> list[Target]:
    """Returns the tables that the statement writes."""
    catalog = capture.catalog
    if statement.kind is Kind.DELETE:
        return [Target(source, catalog.table(source[:2], is_written=is_written), None) for source in statement.targets]
    assigned: dict[Source, dict[str, str]] = {}
    for assignment in statement.assignments:
        named = [source for source in statement.targets if assignment.alias in ("", source.alias)]
        if len(named) > 1:
            named = [source for source in named if catalog.table(source[:2], is_written=False).find(assignment.column)]
        source = (named or statement.targets)[0]
        [column] = catalog.table(source[:2], is_written=is_written).named([assignment.column])
        assigned.setdefault(source, {})[column] = assignment.value
    targets = [Target(source, catalog.table(source[:2], is_written=is_written), columns) for source, columns in assigned.items()]
    for target in targets:
        if not target.table.key:
            raise cannot_undo(
                target.table.name, "the table has no primary key or unique key, so AT mode supports only INSERT and DELETE on it"
            )
    return targets


def modify(capture: CaptureContext, statement: Modification) -> CaptureResult:
    targets = targets_of(capture, statement)
    first = targets[0]
    if len({target.table for target in targets}) < len(targets):
        raise cannot_undo(
            first.table.name, "the statement writes to the same table under several aliases; use a separate statement for each alias"
        )
    if capture.images.language == "postgres" and not first.has_actions:
        key = [first.table.columns[name] for name in first.table.key]
        if first.assigned is None:
            return _delete_returning(capture, statement, first)
        if not any(each.is_nullable or each.name in first.assigned for each in key):
            if not statement.is_joined and not statement.with_clause:
                return _update_returning(capture, statement, first.source, first.table, first.assigned)
            if (spare := _spare_column(first.table, first.assigned)) is not None:
                return _joined_update_returning(capture, statement, first.source, first.table, first.assigned, spare)
    return modify_locked_rows(capture, statement, [_find(capture, statement, target) for target in targets])


def _delete_returning(capture: CaptureContext, statement: Modification, target: Target) -> CaptureResult:
    table, rows = target.table, capture.rows
    result = capture.write(
        table, statement.with_returning(labelled(rows.expressions(table, table.stored, target.source.qualifier))), deletes=True
    )
    changes = [Change(rows.decoded(table, table.stored, row[-len(table.stored) :]), None) for row in result.rows]
    return CaptureResult(result.without_last(len(table.stored)), [WrittenRows(table, (), changes)])


def _update_returning(
    capture: CaptureContext, statement: Modification, source: Source, table: Table, assigned: dict[str, str]
) -> CaptureResult:
    """Captures a simple UPDATE on PostgreSQL in one statement.

    A common table expression reads the before images. Because it locks the rows, it returns their latest versions even after waiting for
    another writer.
    """
    rows = capture.rows
    names = _updated_columns(table, assigned)
    images = rows.expressions(table, names, source.qualifier)
    key = [rows.column(name, source.qualifier) for name in table.key]
    labels = [f"quorate_before.quorate_{index}" for index in range(len(names) + len(key))]
    text = (
        f"WITH quorate_before AS MATERIALIZED (SELECT {labelled(images + key)} {statement.search} FOR NO KEY UPDATE) "
        f"{statement.head} FROM quorate_before WHERE ({', '.join(key)}) = ({', '.join(labels[len(names) :])}) "
        f"RETURNING {statement.returning and f'{statement.returning}, '}{', '.join(labels[: len(names)] + images)}"
    )
    result = capture.write(table, text)
    count = len(names)
    changes = [Change(rows.decoded(table, names, row[-2 * count :]), rows.decoded(table, names, row[-count:])) for row in result.rows]
    # A key with a deferred constraint can contain duplicates.
    if len({identity(table, before) for before, _ in changes if before}) < len(changes):
        raise cannot_undo(table.name, "the table's key does not uniquely identify the rows that the statement wrote")
    return CaptureResult(result.without_last(2 * count), [WrittenRows(table, assigned, changes)])


def _spare_column(table: Table, assigned: dict[str, str]) -> str | None:
    """Returns a column that can be used for a no-op assignment (`c = c`), or None.

    Unique columns are avoided, because assigning to a unique column can take a stronger lock.
    """
    spare = [
        name for name, column in table.columns.items() if name not in assigned and not (column.is_computed or column.is_auto_increment)
    ]
    return min(spare, key=lambda name: name in table.indexed, default=None)


def _joined_update_returning(
    capture: CaptureContext, statement: Modification, source: Source, table: Table, assigned: dict[str, str], spare: str
) -> CaptureResult:
    """Captures an UPDATE with a join on PostgreSQL. The join is evaluated only once, which is essential for job queues that use SKIP
    LOCKED.

    Just before each row is updated, a no-op assignment copies its before image into a variable. RETURNING then reads that variable.
    """
    rows = capture.rows
    names = _updated_columns(table, assigned)
    images = rows.expressions(table, names, source.qualifier)
    copy = f"set_config('quorate.updated', to_json(ARRAY[{', '.join(images)}])::text, true) IS NOT NULL"
    head, index = statement.head, statement.first_assignment_index
    text = (
        f"{head[:index]} {rows.column(spare)} = CASE WHEN {copy} THEN {rows.column(spare, source.qualifier)} END, {head[index:]} "
        f"{statement.where and f'WHERE {statement.where}'} {statement.tail}"
    )
    result = capture.write(table, statement.with_returning(labelled(["current_setting('quorate.updated')", *images]), text))
    count = len(names)
    changes = [
        Change(rows.decoded(table, names, json.loads(row[-count - 1])), rows.decoded(table, names, row[-count:])) for row in result.rows
    ]
    return CaptureResult(result.without_last(count + 1), [WrittenRows(table, assigned, changes)])


def _updated_columns(table: Table, assigned: dict[str, str]) -> list[str]:
    return [name for name in table.stored if table.has_triggers or name in table.key or name in assigned]


def _find(capture: CaptureContext, statement: Modification, target: Target) -> SelectedRows:
    """Reads and locks the rows that the statement selects."""
    images, rows = capture.images, capture.rows
    source, table, assigned = target
    key_values = {name: assigned[name] for name in table.key if name in assigned} if assigned else {}
    if any(value.upper() in ("", "DEFAULT") for value in key_values.values()):
        raise cannot_undo(
            table.name,
            "the statement changes a key column without giving it an explicit value; assign each key column its own expression, "
            "not DEFAULT",
        )
    columns = rows.expressions(table, table.imaged, source.qualifier)
    columns += [images.evaluated(table.columns[name], f"({value})") for name, value in key_values.items()]
    locks = images.locks if assigned is None else images.update_locks
    if images.language == "postgres":
        locks += f" OF {source.qualifier}"
    capture.audit.start()
    found: list[Row] = []
    new_keys: dict[Identity, Identity] = {}
    for values in capture.sql.rows(
        f"{statement.with_clause} SELECT {labelled(columns)} {statement.search} {statement.order}{locks}{table.comment}"
    ):
        row = rows.decoded(table, table.imaged, values)
        old = identity(table, row)
        if statement.is_joined and (old in new_keys or all(image is None for image in row.values())):
            continue  # A join can repeat a row, and an outer join can produce no row from this table.
        if assigned is not None and is_anonymous(table.key, row):
            raise cannot_undo(table.name, "the table has no primary key, and the unique key of an updated row contains NULL")
        found.append(row)
        new_keys[old] = identity(table, row | dict(zip(key_values, values[len(table.imaged) :])))
    check_row_count(table, len(found))
    if assigned is None and table.has_row_security:
        [(count,)] = capture.sql.rows(f"{statement.with_clause} SELECT count(DISTINCT {source.qualifier}::text) {statement.search}")
        if count > len(found):
            raise cannot_undo(
                table.name,
                "row-level security lets this user delete rows but not lock them, and AT mode must lock them first; add a "
                "policy for UPDATE",
            )
    if statement.is_joined and any(is_anonymous(table.key, row) for row in found):
        # If several rows are identical, a join selects either all of them or none of them.
        found = rows.read(table, new_keys, images.locks)
    return SelectedRows(target, found, {old: new for old, new in new_keys.items() if new != old})


def modify_locked_rows(
    capture: CaptureContext, statement: Modification, found: list[SelectedRows], batch: Sequence[Values] = ()
) -> CaptureResult:
    """Runs the statement on rows that have been read and locked. With a `batch`, it runs once for each row."""
    images, rows = capture.images, capture.rows
    parents = [AffectedRows(each.target.table, each.rows, _changed_columns(each)) for each in found]
    reached = dependents(capture.catalog, rows, parents)
    watched: list[tuple[list[Identity], list[Row]]] = []
    for (_, table, _), before, new_keys in found:
        selected = [identity(table, row) for row in before]
        identities = [*selected, *new_keys.values()]
        # A row that the statement does not touch can have one of the new keys, or be identical to a selected row.
        if new_keys or any(is_anonymous(table.key, row) for row in before):
            order = {each: index for index, each in enumerate(selected)}
            before = sorted(rows.read(table, identities, images.locks), key=lambda row: order.get(identity(table, row), -1))
        watched.append((identities, before))
        if table in reached:  # A foreign key may lead back to a row that the statement writes itself.
            for each in selected:
                reached[table].rows.pop(each, None)
    tables = [each.target.table for each in found]
    capture.audit.start([*tables, *reached])
    count, deletes = len(found[0].rows), statement.kind is Kind.DELETE
    if batch:
        result = capture.write_batch(tables[0], statement.text, batch, deletes=deletes)
    else:
        result = capture.write(tables[0], _restricted(capture, statement, found), row_count=count, deletes=deletes)
    is_filtered = tables[0].has_triggers or " IGNORE " in statement.head.upper() or (bool(batch) and tables[0].has_row_security)
    may_skip_rows = tables[0] in reached or (images.language != "mysql" and is_filtered)
    if len(found) == 1 and result.rowcount not in (-1, count) and not (may_skip_rows and result.rowcount < count):
        raise own_refusal(
            f"AT mode selected {count} rows of {tables[0].name}, but the statement then wrote {result.rowcount}; retry the transaction"
        )
    written = []
    for ((_, table, assigned), _, new_keys), (identities, before) in zip(found, watched):
        after = rows.read(table, identities, images.update_locks, names=list(before[0]) if before else ())
        changes = differences(table, before, after) if assigned is None else _updates(table, before, after, new_keys)
        if any(change.before is None for change in changes):
            raise cannot_undo(table.name, "the table's key does not uniquely identify the rows that the statement wrote")
        columns = {*(assigned or ()), *(reached[table].written if table in reached else ())}
        capture.check_no_cascade(table, changes, columns)
        # A row that moves to another partition counts twice.
        capture.audit.expect(table, len(new_keys) * table.is_partitioned, statement_count=0)
        written.append(WrittenRows(table, columns, changes))
    return CaptureResult(result, written + capture.read_back(reached))


def _restricted(capture: CaptureContext, statement: Modification, found: list[SelectedRows]) -> str:
    """Returns the text of the statement with a condition that only the selected rows satisfy."""
    rows = capture.rows
    conditions = [f"({statement.where})"] if statement.where and (statement.is_joined or statement.is_repeatable) else []
    for (source, table, _), selected, _ in found:
        condition = rows.matching(table, [identity(table, row) for row in selected], source.qualifier)
        if len(found) > 1:  # In an outer join, one of the tables might have no matching row.
            condition += f" OR ({' AND '.join(f'{rows.column(name, source.qualifier)} IS NULL' for name in table.key or table.stored)})"
        conditions.append(f"({condition})")
    if capture.images.language == "mysql" and statement.returning and not found[0].rows:
        # MariaDB returns no result set if it can determine that the condition is always false.
        conditions = [f"({statement.where or 1})", "RAND() < 0"]
    return f"{statement.head} WHERE {' AND '.join(conditions)} {statement.tail}"


def _changed_columns(found: SelectedRows) -> frozenset[str] | None:
    _, table, assigned = found.target
    return None if assigned is None else frozenset(name for name in assigned if found.new_keys or name not in table.key)


def _updates(table: Table, before: list[Row], after: list[Row], new_keys: dict[Identity, Identity]) -> list[Change]:
    """Pairs the before and after images of updated rows.

    The database may convert a row's new key to a different value, so that the row cannot be matched by key. If exactly one before image and
    one after image are left over, they are paired with each other.
    """
    unpaired = {identity(table, row): row for row in after}
    changes = [Change(row, unpaired.pop(new_keys.get(key := identity(table, row), key), None)) for row in before]
    missing_count = sum(change.after is None for change in changes)
    if len(after) != len(before) or missing_count != len(unpaired) or missing_count > bool(new_keys):
        raise cannot_undo(
            table.name, "the new keys of the updated rows cannot be determined from the statement; change the key of one row at a time"
        )
    return [change if change.after else Change(change.before, *unpaired.values()) for change in changes]
