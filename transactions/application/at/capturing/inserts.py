"""Captures the row images of INSERT, upserts and REPLACE.

The after images come from RETURNING. The before images are harder to get, because it is not known in advance which rows an upsert will
update. The upsert's update clause is therefore rewritten to copy each before image into a session variable. This technique takes no
additional locks, and works with any kind of unique index.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from quorate.transactions.application.at.capturing.capture import CaptureContext, CaptureResult, WrittenRows, differences
from quorate.transactions.application.at.capturing.dependents import AffectedRows, dependents
from quorate.transactions.application.at.capturing.new_rows import NewRows, constant_rows, equal_to, given_columns
from quorate.transactions.application.at.catalog import Table, cannot_undo
from quorate.transactions.application.at.record import Change
from quorate.transactions.application.at.rows import Identity, Row, any_of, identity, is_anonymous, labelled
from quorate.transactions.application.at.sql import Result
from quorate.transactions.application.at.syntax.statement import Insert, Kind, OnConflict


def insert(capture: CaptureContext, statement: Insert) -> CaptureResult:
    table = capture.catalog.table(statement.target[:2])
    assigned = table.named(each.column for each in statement.assignments)
    if statement.on_conflict is not OnConflict.FAIL:
        capture.audit.allow_reinsertions(table)
    if statement.on_conflict is OnConflict.REPLACE and (replaced := _replace(capture, statement, table)) is not None:
        return replaced
    if assigned and capture.images.language == "postgres":
        result, changes = _upsert_in_postgresql(capture, statement, table)
    elif capture.images.language == "mysql":
        result, changes = _insert_in_mariadb(capture, statement, table)
    else:
        before = _rows_that_sqlite_updates(capture, statement, table) if assigned else []
        result, after = _run_returning(capture, statement, table, statement.text)
        if capture.images.language == "sqlite" and (table.has_triggers or assigned):  # RETURNING does not show changes made by triggers.
            after = _read_again(capture, table, after)
        changes = differences(table, before, after)
    _check_updates(capture, table, changes, is_upsert=bool(assigned))
    return CaptureResult(result, [WrittenRows(table, assigned, changes)])


def _run_returning(capture: CaptureContext, statement: Insert, table: Table, text: str) -> tuple[Result, list[Row]]:
    count = len(table.imaged)
    result = capture.write(table, statement.with_returning(labelled(capture.rows.expressions(table, table.imaged)), text))
    after = [capture.rows.decoded(table, table.imaged, row[-count:]) for row in result.rows]
    if capture.images.language == "sqlite":
        result = result._replace(lastrowid=capture.sql.rows("SELECT last_insert_rowid()")[0][0])
    return result.without_last(count), after


def _read_again(capture: CaptureContext, table: Table, rows: Sequence[Row]) -> list[Row]:
    keyed = [identity(table, row) for row in rows if not is_anonymous(table.key, row)]
    order = {each: index for index, each in enumerate(keyed)}
    found = sorted(capture.rows.read(table, keyed, capture.images.locks), key=lambda row: order.get(identity(table, row), 0))
    return found + [row for row in rows if is_anonymous(table.key, row)]


def _check_updates(capture: CaptureContext, table: Table, changes: Sequence[Change], *, is_upsert: bool) -> None:
    """Raises BadRequest if an upsert changed a key or cascaded to other rows.

    The rows that an upsert updates are not known in advance, so their dependent rows cannot be captured.
    """
    for before, after in changes if is_upsert else ():
        if before and (after is None or is_anonymous(table.key, before) or identity(table, before) != identity(table, after)):
            raise cannot_undo(table.name, "an upsert changed the key of a row, or updated a row that has no key")
    capture.check_no_cascade(table, changes, followed=())


def _upsert_in_postgresql(capture: CaptureContext, statement: Insert, table: Table) -> tuple[Result, list[Change]]:
    """Captures an upsert on PostgreSQL, using a session variable for the before image.

    PostgreSQL evaluates the upsert's WHERE condition and then its RETURNING clause for one row at a time. The condition sets the variable,
    and RETURNING clears it.
    """
    rows, names = capture.rows, table.imaged
    images = rows.expressions(table, names, statement.target.qualifier)
    copy = f"set_config('quorate.before', to_json(ARRAY[{', '.join(images)}])::text, true) IS NOT NULL"
    returned = [*images, "current_setting('quorate.before', true)", "set_config('quorate.before', '', true)"]
    result = capture.write(
        table,
        f"{statement.head} WHERE CASE WHEN ({statement.tail or 'true'}) THEN {copy} ELSE false END "
        f"RETURNING {statement.returning and f'{statement.returning}, '}{labelled(returned)}",
    )
    changes = []
    for row in result.rows:
        *values, copied, _ = row[-len(returned) :]
        after = rows.decoded(table, names, values)
        before = rows.decoded(table, names, json.loads(copied)) if copied else None
        if before and identity(table, before) != identity(table, after) and rows.read(table, [identity(table, before)], "") == [before]:
            before = None  # A trigger skipped the update of an earlier row, whose image remained in the variable.
        changes.append(Change(before, after))
    if table.has_triggers:
        capture.sql.execute("SELECT set_config('quorate.before', '', true)")
    return result.without_last(len(returned)), changes


def _rows_that_sqlite_updates(capture: CaptureContext, statement: Insert, table: Table) -> list[Row]:
    """Finds the rows that an upsert will update, by running the upsert and rolling it back.

    SQLite has no session variables that could hold the before images. A dry run is safe, because it leaves no trace in SQLite and
    does not even consume generated keys.
    """
    sql, rows = capture.sql, capture.rows
    # `id = excluded.id` changes nothing if the key is the only thing that can conflict.
    changing = {
        name
        for assignment in statement.assignments
        for name in table.named([assignment.column])
        if any(key != table.key for key in table.unique) or re.sub(r'["\s]', "", assignment.value).lower() != f"excluded.{name.lower()}"
    }
    if not table.key or any(name in changing or table.columns[name].is_computed for name in table.key):
        raise cannot_undo(table.name, "on SQLite, an upsert is supported only if the table has a key and the upsert cannot change that key")
    capture.audit.stop()
    sql.execute("SAVEPOINT quorate_trial")
    try:
        returned = sql.rows(statement.with_returning(labelled(rows.expressions(table, table.imaged))))
    finally:
        sql.execute("ROLLBACK TO quorate_trial")
        sql.execute("RELEASE quorate_trial")
    written = [rows.decoded(table, table.imaged, row[-len(table.imaged) :]) for row in returned]
    if any(is_anonymous(table.key, row) for row in written):
        raise cannot_undo(table.name, "an upsert writes a row whose key contains NULL; give every key column a value")
    return rows.read(table, (identity(table, row) for row in written), "")


def _insert_in_mariadb(capture: CaptureContext, statement: Insert, table: Table) -> tuple[Result, list[Change]]:
    text = _copying_old_rows(capture, statement, table) if statement.assignments else statement.text
    if not capture.sql.connection.dialect.insert_returning:
        new_rows = NewRows(capture, statement, table)
        result = capture.write(table, text)
        copies = _copied_rows(capture, table) if statement.assignments else []
        return result, new_rows.changes(result, copies)
    result, returned = _run_returning(capture, statement, table, text)
    copies = _copied_rows(capture, table) if statement.assignments else []
    events = list(_paired_with_copies(table, returned, copies, table.named(each.column for each in statement.assignments)))
    # With a result set, MariaDB reports neither the row count nor the insert id, so both are computed here. MariaDB counts an updated row
    # twice.
    if not statement.returning:
        rowcount = sum(1 if before is None or before == after else 2 for before, after in events)
        result = result._replace(rowcount=rowcount, lastrowid=_insert_id(capture, statement, table, events))
    if not copies:
        return result, events
    if sum(before is not None for before, _ in events) < len(copies):
        raise cannot_undo(table.name, "an upsert changed the key of a row, or updated a row that has no key")
    changes: dict[Identity, Change] = {}
    for before, after in events:  # The statement may write a row several times.
        key = identity(table, after or {})
        changes[key] = Change(changes[key].before if key in changes else before, after)
    # Rereading the rows is the only way to find out whether an ON UPDATE timestamp changed.
    if any(column.has_update_timestamp for column in table.columns.values()):
        for row in capture.rows.read(table, (identity(table, row) for row in copies), capture.images.locks):
            changes[identity(table, row)] = changes[identity(table, row)]._replace(after=row)
    return result, list(changes.values())


def _paired_with_copies(table: Table, returned: Sequence[Row], copies: Sequence[Row], assigned: Sequence[str]) -> Iterator[Change]:
    """Pairs the rows from RETURNING with their before images.

    RETURNING yields a row for every write, and a before image is copied for every update. Both sequences are in the order of the writes.
    """
    waiting = list(reversed(copies))
    compared = [name for name in table.stored if name in assigned or not table.columns[name].has_update_timestamp]
    inserted = Counter(identity(table, row) for row in returned) - Counter(identity(table, row) for row in copies)
    for row in returned:
        if inserted[identity(table, row)] or not waiting:
            inserted[identity(table, row)] -= 1
            yield Change(None, row)
        else:
            before = waiting.pop()  # RETURNING shows a new ON UPDATE timestamp even if the row was not written.
            yield Change(before, row if any(before[name] != row[name] for name in compared) else before)


def _copying_old_rows(capture: CaptureContext, statement: Insert, table: Table) -> str:
    """Returns the text of the upsert with an extra assignment at the start of its update clause.

    The assignment leaves the row unchanged, but appends the row's before image, in hexadecimal, to a session variable.
    """
    qualifier = statement.target.qualifier
    # MySQL's HEX returns NULL for a value that is too large. CONCAT_WS then omits the column, which `_copied_rows` notices.
    images = ", ".join(f"IF({image} IS NULL, '-', HEX({image}))" for image in capture.rows.expressions(table, table.imaged, qualifier))
    column = capture.rows.column((table.key or table.stored)[0], qualifier)
    capture.sql.execute("SET @quorate_before = _ascii ''")
    copy = f"@quorate_before := CONCAT(@quorate_before, CONCAT_WS(',', {images}), ';')"
    returning = statement.returning and f"RETURNING {statement.returning}"
    # MySQL warns that the assignment is deprecated, and drivers would log that for every upsert.
    head = statement.head if "/*+" in statement.head else f"INSERT /*+ SET_VAR(max_error_count = 0) */{statement.head[len('INSERT') :]}"
    return f"{head} {column} = IF(({copy}) IS NULL, {column}, {column}), {statement.tail} {returning}"


def _copied_rows(capture: CaptureContext, table: Table) -> list[Row]:
    [(copied,)] = capture.sql.rows("SELECT CAST(@quorate_before AS BINARY)")
    rows = [row.split(",") for row in (copied or b"").decode().split(";")[:-1]]
    if copied is None or any(len(row) != len(table.imaged) for row in rows):
        raise cannot_undo(
            table.name,
            "the upsert updated so many rows that their old values, in hexadecimal, exceed max_allowed_packet; write fewer rows at a time",
        )
    return [capture.rows.decoded(table, table.imaged, [None if text == "-" else bytes.fromhex(text) for text in row]) for row in rows]


def _insert_id(capture: CaptureContext, statement: Insert, table: Table, events: Sequence[Change]) -> int:
    """Returns the insert id that MariaDB would have reported.

    This is the first generated key or, if no key was generated, the key of the last row that the statement tried to write.
    """
    column = next((name for name, each in table.columns.items() if each.is_auto_increment), None)
    keys = [(before, after[column]) for before, after in events if column and after]
    inserted = [key for before, key in keys if before is None]
    if column is None or not (any(before != after for before, after in events) or "LAST_INSERT_ID" in statement.tail.upper()):
        return 0
    given = constant_rows(capture, statement, table)
    if inserted and (column not in given_columns(statement, table) or (given and column not in given[0])):
        return int(inserted[0])
    if statement.on_conflict is OnConflict.IGNORE and given and column in given[-1]:
        return int(capture.sql.rows(f"SELECT {given[-1][column]}")[0][0])
    return int(keys[-1][1])


def _replace(capture: CaptureContext, statement: Insert, table: Table) -> CaptureResult | None:
    """Captures a REPLACE, using the table's unique keys to find the rows that it will delete. Returns None if no conflict is possible."""
    rows, given = capture.rows, constant_rows(capture, statement, table)
    names = given_columns(statement, table)
    keys = [key for key in table.unique if not any(name and table.columns[name].is_auto_increment and name not in names for name in key)]
    if not keys:
        return None
    if Kind.INSERT in table.triggered:
        raise cannot_undo(table.name, "a trigger could change which rows REPLACE deletes; use an upsert")
    if statement.returning or not given or any(name not in row for row in given for key in keys for name in key):
        raise cannot_undo(
            table.name, "REPLACE requires a parameter or literal for every unique column, and must not use RETURNING; use an upsert"
        )
    condition = any_of([equal_to(capture, row, key) for row in given for key in keys])
    before = rows.select(table, condition, capture.images.locks)
    reached = dependents(capture.catalog, rows, [AffectedRows(table, before, None)])
    if table in reached:
        raise cannot_undo(table.name, "REPLACE would change other rows of the same table through a foreign key")
    result = capture.write(table, statement.text)
    after = rows.select(table, condition, capture.images.locks)
    new: set[Identity] = {identity(table, row) for row in after}
    if result.rowcount > len(given) + len(before) or len(new) != len(given):
        raise cannot_undo(table.name, "REPLACE deleted or inserted rows that do not match the unique key values in the statement")
    return CaptureResult(result, [WrittenRows(table, table.stored, differences(table, before, after)), *capture.read_back(reached)])
