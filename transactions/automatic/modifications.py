"""Captures UPDATE and DELETE.

In general the rows are read and locked first, together with those that foreign keys reach. The statement then runs restricted to exactly
these rows, and they are read again. On PostgreSQL, the common cases need only one statement, which returns the images.
"""

from typing import NamedTuple

from quorate.transactions.automatic.capture import Capture, Captured, Written, differences
from quorate.transactions.automatic.catalogue import Table, refused
from quorate.transactions.automatic.dependents import Affected, check_row_count, dependents
from quorate.transactions.automatic.record import Change
from quorate.transactions.automatic.rows import Identity, Row, identity, is_anonymous, labelled
from quorate.transactions.automatic.statement import Kind, Modification, Source


class Target(NamedTuple):
    source: Source
    table: Table
    assigned: dict[str, str] | None
    """The expression for each assigned column, or None for a DELETE."""

    @property
    def has_actions(self) -> bool:
        """Whether foreign keys may change other rows."""
        return bool(self.table.referenced if self.assigned is None else self.table.referenced & self.assigned.keys())


class Found(NamedTuple):
    """The rows that a statement is about to write in one table."""

    target: Target
    rows: list[Row]
    new_keys: list[Identity]
    """The keys that they will have, if the statement changes any."""


def targets_of(capture: Capture, statement: Modification, *, is_written: bool = True) -> list[Target]:
    """Returns the tables that the statement writes."""
    catalogue = capture.catalogue
    if statement.kind is Kind.DELETE:
        return [Target(source, catalogue.table(source[:2], is_written=is_written), None) for source in statement.targets]
    assigned: dict[Source, dict[str, str]] = {}
    for assignment in statement.assignments:
        named = [source for source in statement.targets if assignment.alias in ("", source.alias)]
        if len(named) > 1:
            named = [source for source in named if catalogue.table(source[:2], is_written=False).find(assignment.column)]
        source = (named or statement.targets)[0]
        [column] = catalogue.table(source[:2], is_written=is_written).named([assignment.column])
        assigned.setdefault(source, {})[column] = assignment.value
    targets = [Target(source, catalogue.table(source[:2], is_written=is_written), columns) for source, columns in assigned.items()]
    for target in targets:
        if not target.table.key:
            raise refused(target.table.name, "it has no primary key or unique key, so its rows can only be inserted and deleted")
    return targets


def modify(capture: Capture, statement: Modification) -> Captured:
    targets = targets_of(capture, statement)
    first = targets[0]
    if len({target.table for target in targets}) < len(targets):
        raise refused(first.table.name, "the statement writes one table under several aliases")
    if capture.images.language == "postgres" and not first.has_actions:
        key = [first.table.columns[name] for name in first.table.key]
        if first.assigned is None:
            return _delete_returning(capture, statement, first)
        if not (statement.is_joined or statement.with_clause or any(each.is_nullable or each.name in first.assigned for each in key)):
            return _update_returning(capture, statement, first.source, first.table, first.assigned)
    return _modify_locked_rows(capture, statement, [_find(capture, statement, target) for target in targets])


def _delete_returning(capture: Capture, statement: Modification, target: Target) -> Captured:
    table, rows = target.table, capture.rows
    capture.audit.start([table], is_plain=statement.is_plain)
    result = capture.write(table, statement.returning_also(labelled(rows.expressions(table, table.stored, target.source.qualifier))))
    changes = [Change(rows.decoded(table, table.stored, row[-len(table.stored) :]), None) for row in result.rows]
    return Captured(result.without_last(len(table.stored)), [Written(table, (), changes)])


def _update_returning(capture: Capture, statement: Modification, source: Source, table: Table, assigned: dict[str, str]) -> Captured:
    """The common table expression locks the rows, so it returns their latest versions even after it has waited for another writer."""
    rows = capture.rows
    names = [name for name in table.stored if table.has_triggers or name in table.key or name in assigned]
    images = rows.expressions(table, names, source.qualifier)
    key = [rows.column(name, source.qualifier) for name in table.key]
    labels = [f"quorate_before.quorate_{index}" for index in range(len(names) + len(key))]
    text = (
        f"WITH quorate_before AS MATERIALIZED (SELECT {labelled(images + key)} {statement.search} FOR NO KEY UPDATE) "
        f"{statement.head} FROM quorate_before WHERE ({', '.join(key)}) = ({', '.join(labels[len(names) :])}) "
        f"RETURNING {statement.returning and f'{statement.returning}, '}{', '.join(labels[: len(names)] + images)}"
    )
    capture.audit.start([table], is_plain=statement.is_plain)
    result = capture.write(table, text)
    count = len(names)
    changes = [Change(rows.decoded(table, names, row[-2 * count :]), rows.decoded(table, names, row[-count:])) for row in result.rows]
    return Captured(result.without_last(2 * count), [Written(table, assigned, changes)])


def _find(capture: Capture, statement: Modification, target: Target) -> Found:
    """Reads and locks the rows that the statement selects."""
    images, rows = capture.images, capture.rows
    source, table, assigned = target
    key_values = {name: assigned[name] for name in table.key if name in assigned} if assigned else {}
    if any(value.upper() in ("", "DEFAULT") for value in key_values.values()):
        raise refused(table.name, "the statement must assign a plain expression to each column of the key that it changes")
    columns = rows.expressions(table, table.imaged, source.qualifier)
    columns += [images.evaluated(table.columns[name], f"({value})") for name, value in key_values.items()]
    locks = images.locks if assigned is None else images.update_locks
    if images.language == "postgres":
        locks += f" OF {source.qualifier}"
    capture.audit.start(is_plain=statement.is_plain)
    found: list[Row] = []
    new_keys: dict[Identity, Identity] = {}
    for values in capture.sql.rows(
        f"{statement.with_clause} SELECT {labelled(columns)} {statement.search} {statement.order}{locks}{table.comment}"
    ):
        row = rows.decoded(table, table.imaged, values)
        old = identity(table, row)
        if statement.is_joined and (old in new_keys or all(image is None for image in row.values())):
            continue  # A join can repeat a row, and an outer join can have none.
        if assigned is not None and is_anonymous(table.key, row):
            raise refused(table.name, "it has no primary key, and the unique key of an updated row contains NULL")
        found.append(row)
        new_keys[old] = identity(table, row | dict(zip(key_values, values[len(table.imaged) :])))
    check_row_count(table, len(found))
    if statement.is_joined and any(is_anonymous(table.key, row) for row in found):
        found = rows.read(table, new_keys, images.locks)  # Identical rows are all selected, or none of them is.
    return Found(target, found, [new for old, new in new_keys.items() if new != old])


def _modify_locked_rows(capture: Capture, statement: Modification, found: list[Found]) -> Captured:
    images, rows = capture.images, capture.rows
    parents = [Affected(each.target.table, each.rows, _changed_columns(each)) for each in found]
    reached = dependents(capture.catalogue, rows, parents)
    conditions = [f"({statement.where})"] if statement.is_joined and statement.where else []
    watched: list[tuple[list[Identity], list[Row]]] = []
    for (source, table, _), before, new_keys in found:
        if reached and len(new_keys) > 1:
            raise refused(table.name, "the statement changes the keys of several rows that others refer to; change one at a time")
        selected = [identity(table, row) for row in before]
        condition = rows.matching(table, selected, source.qualifier)
        if len(found) > 1:  # One table may have no row in an outer join.
            condition += f" OR ({' AND '.join(f'{rows.column(name, source.qualifier)} IS NULL' for name in table.key or table.stored)})"
        conditions.append(f"({condition})")
        # Rows that the statement leaves alone can have one of the new keys, or be identical to a selected row.
        if new_keys or any(is_anonymous(table.key, row) for row in before):
            order = {each: index for index, each in enumerate(selected)}
            before = sorted(rows.read(table, selected + new_keys, images.locks), key=lambda row: order.get(identity(table, row), -1))
        watched.append((selected + new_keys, before))
        if table in reached:  # A foreign key may lead back to a row that the statement writes itself.
            for each in selected:
                reached[table].rows.pop(each, None)
    if images.language == "mysql" and statement.returning and not found[0].rows:
        conditions = [f"({statement.where or 1})", "RAND() < 0"]  # MariaDB returns no result set if it sees that the condition is false.
    tables = [each.target.table for each in found]
    capture.audit.start([*tables, *reached], is_plain=statement.is_plain and not any(each.target.has_actions for each in found))
    text = f"{statement.head} WHERE {' AND '.join(conditions)} {statement.tail}"
    result = capture.write(tables[0], text, row_count=len(found[0].rows))
    written = []
    for ((_, table, assigned), _, new_keys), (identities, before) in zip(found, watched):
        after = rows.read(table, identities, images.update_locks)
        if assigned is not None and len(after) != len(before):
            raise refused(table.name, "an updated row does not have the key that the statement assigns")
        changes = differences(table, before, after)
        if new_keys:
            capture.audit.expect(table, len(new_keys), statement_count=0)  # A row that moves to another partition counts twice.
            changes = _as_key_update(changes)
        by_foreign_keys = reached[table].written if table in reached else ()
        written.append(Written(table, {*(assigned or ()), *by_foreign_keys}, changes))
    return Captured(result, written + capture.read_back(reached))


def _changed_columns(found: Found) -> frozenset[str] | None:
    _, table, assigned = found.target
    return None if assigned is None else frozenset(name for name in assigned if found.new_keys or name not in table.key)


def _as_key_update(changes: list[Change]) -> list[Change]:
    """Joins a single deletion and insertion, so that the undo updates the key and the referring rows follow it."""
    deleted, inserted = [each for each in changes if each.after is None], [each for each in changes if each.before is None]
    if len(deleted) != 1 or len(inserted) != 1:
        return changes
    return [Change(deleted[0].before, inserted[0].after), *(each for each in changes if None not in each)]
