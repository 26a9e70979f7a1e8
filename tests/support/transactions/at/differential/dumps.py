"""Compares the contents of databases. Each comparison returns its differences as lines of text."""

import re
from collections import Counter
from collections.abc import Iterator

from tests.support.transactions.at.differential.cases import Dumped

Dump = dict[str, list[dict[str, str]]]
"""The rows of each table. A value is its `repr`, which distinguishes 1 from 1.0."""

_CURRENT_TIME = re.compile(r"20(2[5-9]|[3-9]\d)(-\d\d-\d\d([ T][\d:.+]+)?|(, \d+){2,6})")
"""Matches a time that was read from a clock: the test's own data has no date between 2025 and 2099."""
_GENERATED_KEY = re.compile(r"\b77\d{5}\b")


def masked(value: object, *, hide_keys: bool) -> str:
    """Returns text in which two databases agree: without the current time, without generated keys if asked, and with sorted rows."""
    if isinstance(value, dict) and "rows" in value:
        value = value | {"rows": sorted(masked(row, hide_keys=hide_keys) for row in value["rows"])}
    shown = _CURRENT_TIME.sub("<now>", repr(value))
    return _GENERATED_KEY.sub("<generated>", shown) if hide_keys else shown


def _shown(row: dict[str, str], without: list[str]) -> str:
    return ", ".join(f"{column}={value}" for column, value in row.items() if column not in without)


def _differences(table: Dumped, expected: Counter[str], actual: Counter[str]) -> Iterator[str]:
    yield from (f"{table.name} lacks {row}" for row in (expected - actual).elements())
    yield from (f"{table.name} has   {row}" for row in (actual - expected).elements())


def after_commit(tables: list[Dumped], twin: Dump, actual: Dump, *, hide_keys: bool) -> Iterator[str]:
    for table in tables:
        rows = (Counter(masked(_shown(row, []), hide_keys=hide_keys) for row in dump[table.name]) for dump in (twin, actual))
        yield from _differences(table, *rows)


def after_rollback(tables: list[Dumped], before: Dump, actual: Dump) -> Iterator[str]:
    for table in tables:
        rows = (Counter(_shown(row, table.set_by_trigger) for row in dump[table.name]) for dump in (before, actual))
        yield from _differences(table, *rows)


def after_outsider(tables: list[Dumped], before: Dump, ours: Dump, theirs: Dump, actual: Dump, *, is_mixed: bool) -> Iterator[str]:
    """Requires that the outsider's change, from `ours` to `theirs`, is intact, and unless `is_mixed` that all else is as `before`."""
    for table in tables:
        versions = [dump[table.name] for dump in (before, ours, theirs, actual)]
        for compare, has_key in (_keyed, True), (_unkeyed, False):  # A unique key identifies only the rows in which it is not NULL.
            rows = [[row for row in each if has_key == (bool(table.key) and "None" not in map(row.get, table.key))] for each in versions]
            yield from compare(table, rows, is_mixed)


def _unkeyed(table: Dumped, versions: list[list[dict[str, str]]], is_mixed: bool) -> Iterator[str]:
    before, ours, theirs, actual = (Counter(_shown(row, table.derived) for row in rows) for rows in versions)
    if is_mixed:
        yield from (f"{table.name} lacks the outsider's {row}" for row in theirs - ours - actual)
    else:
        yield from _differences(table, before - (ours - theirs) + (theirs - ours), actual)


def _keyed(table: Dumped, versions: list[list[dict[str, str]]], is_mixed: bool) -> Iterator[str]:
    columns = [column for column in table.columns if column not in table.derived]
    by_key = [{tuple(row[part] for part in table.key): {column: row[column] for column in columns} for row in rows} for rows in versions]
    for key in sorted({key for rows in by_key for key in rows}):
        before, ours, theirs, actual = (rows.get(key) for rows in by_key)
        if ours == theirs:
            is_intact, is_restored = True, actual == before
        elif theirs is None:
            is_intact, is_restored = actual is None, True
        elif ours is None:
            is_intact, is_restored = actual == theirs, before in (None, theirs)
        else:
            changes = {column: value for column, value in theirs.items() if value != ours[column]}
            is_intact = actual is not None and changes.items() <= actual.items()
            # Where both wrote a column, the transaction's change is undone only if the outsider put the old value back.
            is_restored = before is not None and actual == before | {name: changes[name] for name in changes if ours[name] == before[name]}
        if not is_intact or not (is_restored or is_mixed):
            what = "the transaction's change remains" if is_intact else "the outsider's change is lost"
            yield f"{table.name}: {what}: before {before}, after phase one {ours}, after the outsider {theirs}, now {actual}"
