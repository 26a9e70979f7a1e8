"""Captures INSERT, upserts and REPLACE.

The new rows come from RETURNING. Which existing row an upsert updates is known only while it runs, so its update clause copies the old
image into a session variable. That takes no lock beyond the statement's own, and works with any kind of unique index.
"""

import json
from collections import Counter
from collections.abc import Sequence

from quorate.transactions.automatic.capture import Capture, Captured, Written, differences
from quorate.transactions.automatic.catalogue import Table, refused
from quorate.transactions.automatic.dependents import Affected, dependents
from quorate.transactions.automatic.new_rows import NewRows, constant_rows, equal_to, given_columns
from quorate.transactions.automatic.record import Change
from quorate.transactions.automatic.rows import Identity, Row, any_of, identity, is_anonymous, labelled
from quorate.transactions.automatic.sql import Result
from quorate.transactions.automatic.statement import Insert, Kind, OnConflict


def insert(capture: Capture, statement: Insert) -> Captured:
    table = capture.catalogue.table(statement.target[:2])
    assigned = table.named(each.column for each in statement.assignments)
    if statement.on_conflict is not OnConflict.FAIL:
        capture.audit.allow_reinsertions(table)
    if statement.on_conflict is OnConflict.REPLACE and (replaced := _replace(capture, statement, table)) is not None:
        return replaced
    if assigned and capture.images.language == "postgres":
        result, changes = _upsert_in_postgresql(capture, statement, table, assigned)
    elif capture.images.language == "mysql":
        result, changes = _insert_in_mariadb(capture, statement, table)
    else:
        before = _rows_that_sqlite_updates(capture, statement, table, assigned) if assigned else []
        result, after = _run_returning(capture, statement, table, statement.text)
        if capture.images.language == "sqlite" and (table.has_triggers or assigned):  # RETURNING does not show the work of triggers.
            after = _read_again(capture, table, after)
        changes = differences(table, before, after)
    _check_updates(capture, table, changes, is_upsert=bool(assigned))
    return Captured(result, [Written(table, assigned, changes)])


def _run_returning(capture: Capture, statement: Insert, table: Table, text: str) -> tuple[Result, list[Row]]:
    capture.audit.start([table])
    count = len(table.imaged)
    result = capture.write(table, statement.returning_also(labelled(capture.rows.expressions(table, table.imaged)), text))
    after = [capture.rows.decoded(table, table.imaged, row[-count:]) for row in result.rows]
    if capture.images.language == "sqlite":
        result = result._replace(lastrowid=capture.sql.rows("SELECT last_insert_rowid()")[0][0])
    return result.without_last(count), after


def _read_again(capture: Capture, table: Table, rows: Sequence[Row]) -> list[Row]:
    keyed = [identity(table, row) for row in rows if not is_anonymous(table.key, row)]
    order = {each: index for index, each in enumerate(keyed)}
    found = sorted(capture.rows.read(table, keyed, capture.images.locks), key=lambda row: order.get(identity(table, row), 0))
    return found + [row for row in rows if is_anonymous(table.key, row)]


def _check_updates(capture: Capture, table: Table, changes: Sequence[Change], *, is_upsert: bool) -> None:
    """An upsert's rows are not known beforehand, so the rows that refer to them cannot be captured."""
    for before, after in changes if is_upsert else ():
        if before and (after is None or is_anonymous(table.key, before) or identity(table, before) != identity(table, after)):
            raise refused(table.name, "an upsert changed the key of a row, or updated a row that has no key")
    capture.check_no_cascade(table, changes, followed=())


def _upsert_in_postgresql(capture: Capture, statement: Insert, table: Table, assigned: Sequence[str]) -> tuple[Result, list[Change]]:
    """PostgreSQL evaluates the condition and then RETURNING for one row at a time, and RETURNING clears the variable."""
    rows, names = capture.rows, table.imaged
    images = rows.expressions(table, names, statement.target.qualifier)
    copy = f"set_config('quorate.before', to_json(ARRAY[{', '.join(images)}])::text, true) IS NOT NULL"
    returned = [*images, "current_setting('quorate.before', true)", "set_config('quorate.before', '', true)"]
    capture.audit.start([table])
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
            before = None  # A trigger skipped the update of an earlier row, whose image stayed in the variable.
        changes.append(Change(before, after))
    if table.has_triggers:
        capture.sql.execute("SELECT set_config('quorate.before', '', true)")
    return result.without_last(len(returned)), changes


def _rows_that_sqlite_updates(capture: Capture, statement: Insert, table: Table, assigned: Sequence[str]) -> list[Row]:
    """SQLite has no variables, but a trial run has no lasting effect there, not even on generated keys."""
    sql, rows = capture.sql, capture.rows
    if not table.key or not set(assigned).isdisjoint(table.key):
        raise refused(table.name, "on SQLite an upsert needs a table with a key, and must not assign to that key")
    capture.audit.stop()
    sql.execute("SAVEPOINT quorate_trial")
    try:
        returned = sql.rows(statement.returning_also(labelled(rows.expressions(table, table.imaged))))
    finally:
        sql.execute("ROLLBACK TO quorate_trial")
        sql.execute("RELEASE quorate_trial")
    written = [rows.decoded(table, table.imaged, row[-len(table.imaged) :]) for row in returned]
    if any(is_anonymous(table.key, row) for row in written):
        raise refused(table.name, "an upsert writes a row whose key contains NULL")
    return rows.read(table, (identity(table, row) for row in written), "")


def _insert_in_mariadb(capture: Capture, statement: Insert, table: Table) -> tuple[Result, list[Change]]:
    text = _copying_old_rows(capture, statement, table) if statement.assignments else statement.text
    if not capture.sql.connection.dialect.insert_returning:
        new_rows = NewRows(capture, statement, table)
        capture.audit.start([table])
        result = capture.write(table, text)
        copies = _copied_rows(capture, table) if statement.assignments else []
        return result, new_rows.changes(result, copies)
    result, returned = _run_returning(capture, statement, table, text)
    copies = _copied_rows(capture, table) if statement.assignments else []
    # A row is returned each time that it is written, and copied each time that it is updated.
    written_count = Counter(identity(table, row) for row in returned)
    written_count.subtract(identity(table, row) for row in copies)
    before = {each: row for row in reversed(copies) if written_count[each := identity(table, row)] <= 0}
    after = list({identity(table, row): row for row in returned}.values()) if copies else returned
    rowcount, lastrowid = _as_without_returning(statement, table, returned, copies)
    if not statement.returning:
        result = result._replace(rowcount=rowcount, lastrowid=lastrowid)
    return result, differences(table, list(before.values())[::-1], after)


def _copying_old_rows(capture: Capture, statement: Insert, table: Table) -> str:
    """Returns the upsert with a first assignment that changes nothing, and appends the old row to a variable in hexadecimal."""
    qualifier = statement.target.qualifier
    images = ", ".join(f"IFNULL(HEX({image}), '-')" for image in capture.rows.expressions(table, table.imaged, qualifier))
    column = capture.rows.column((table.key or table.stored)[0], qualifier)
    capture.sql.execute("SET @quorate_before = _ascii ''")
    copy = f"@quorate_before := CONCAT(@quorate_before, CONCAT_WS(',', {images}), ';')"
    returning = statement.returning and f"RETURNING {statement.returning}"
    # MySQL warns that the assignment is deprecated, and drivers would log that for every upsert.
    head = statement.head if "/*+" in statement.head else f"INSERT /*+ SET_VAR(max_error_count = 0) */{statement.head[len('INSERT') :]}"
    return f"{head} {column} = IF(({copy}) IS NULL, {column}, {column}), {statement.tail} {returning}"


def _copied_rows(capture: Capture, table: Table) -> list[Row]:
    [(copied,)] = capture.sql.rows("SELECT CAST(@quorate_before AS BINARY)")
    rows = [row.split(",") for row in (copied or b"").decode().split(";")[:-1]]
    if copied is None or any(len(row) != len(table.imaged) for row in rows):
        raise refused(table.name, "the rows that an upsert updated exceed max_allowed_packet in hexadecimal; write fewer at a time")
    return [capture.rows.decoded(table, table.imaged, [None if text == "-" else bytes.fromhex(text) for text in row]) for row in rows]


def _as_without_returning(statement: Insert, table: Table, returned: Sequence[Row], copies: Sequence[Row]) -> tuple[int, int]:
    """Computes the row count and the insert id, which MariaDB does not report together with a result. An updated row counts twice."""
    waiting = list(reversed(copies))
    inserted, changed = [], []
    for row in returned:
        if not waiting or identity(table, waiting[-1]) != identity(table, row):
            inserted.append(row)
        elif waiting.pop() != row:
            changed.append(row)
    column = next((name for name, each in table.columns.items() if each.is_auto_increment), None)
    if column is None or not returned:
        lastrowid = 0
    elif inserted and column not in given_columns(statement, table):
        lastrowid = inserted[0][column]
    else:
        lastrowid = returned[-1][column] if inserted or changed or "LAST_INSERT_ID" in statement.tail.upper() else 0
    return len(returned) + len(changed), lastrowid


def _replace(capture: Capture, statement: Insert, table: Table) -> Captured | None:
    """Reads the rows that REPLACE deletes by their unique keys. Returns None if it cannot conflict with any row."""
    rows, given = capture.rows, constant_rows(capture, statement, table)
    names = given_columns(statement, table)
    keys = [key for key in table.unique if not any(name and table.columns[name].is_auto_increment and name not in names for name in key)]
    if not keys:
        return None
    if Kind.INSERT in table.triggered:
        raise refused(table.name, "its trigger could change which rows REPLACE deletes; use an upsert")
    if statement.returning or not given or any(name not in row for row in given for key in keys for name in key):
        raise refused(table.name, "REPLACE needs a parameter or literal for every unique column, and no RETURNING; use an upsert")
    condition = any_of([equal_to(capture, row, key) for row in given for key in keys])
    before = rows.select(table, condition, capture.images.locks)
    reached = dependents(capture.catalogue, rows, [Affected(table, before, None)])
    if table in reached:
        raise refused(table.name, "REPLACE would change other rows of the same table through a foreign key")
    capture.audit.start([table])
    result = capture.write(table, statement.text)
    after = rows.select(table, condition, capture.images.locks)
    new: set[Identity] = {identity(table, row) for row in after}
    if result.rowcount > len(given) + len(before) or len(new) != len(given):
        raise refused(table.name, "REPLACE deleted or inserted rows that do not have the given unique values")
    return Captured(result, [Written(table, table.stored, differences(table, before, after)), *capture.read_back(reached)])
