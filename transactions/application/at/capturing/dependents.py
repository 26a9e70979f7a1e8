"""Finds and locks the rows that a CASCADE, SET NULL or SET DEFAULT foreign key changes together with a parent row."""

from collections import Counter, deque
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate.transactions.application.at.catalog import Catalog, ForeignKey, ReferentialAction, Table, cannot_undo
from quorate.transactions.application.at.rows import Identity, Row, RowAccess, any_of, identity, in_batches, is_anonymous
from quorate.transactions.model.records import KEYS_MAX


class AffectedRows(NamedTuple):
    """The rows of one table that a statement or a foreign key action deletes or updates."""

    table: Table
    rows: Sequence[Row]
    written: Set[str] | None
    """The updated columns, or None for a deletion."""


@dataclass
class Dependents:
    """The rows of one table that foreign key actions can change."""

    rows: dict[Identity, list[Row]] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    reached: Counter[Identity] = field(default_factory=Counter)
    """The maximum number of times that the database can write each row. Several foreign keys can affect the same row."""


def children(catalog: Catalog, rows: RowAccess, parent: AffectedRows) -> Iterator[AffectedRows]:
    """Yields the rows that reference the parent rows directly and that a foreign key action would change. The parent rows must
    be locked.
    """
    if not parent.rows or (parent.written is not None and not parent.written & parent.table.referenced):
        return
    for reference in catalog.references(parent.table, is_update=parent.written is not None):
        action = reference.on_delete if parent.written is None else reference.on_update
        if action is ReferentialAction.NONE or (parent.written is not None and parent.written.isdisjoint(reference.referenced)):
            continue
        child = catalog.table(reference.table)
        is_deleted = parent.written is None and action is ReferentialAction.CASCADE
        found = list(_referring(rows, parent, reference, child, rows.images.locks if is_deleted else rows.images.update_locks))
        if found:
            yield AffectedRows(child, found, None if is_deleted else frozenset(child.named(reference.columns)))


def _referring(rows: RowAccess, parent: AffectedRows, reference: ForeignKey, child: Table, locks: str) -> Iterator[Row]:
    keys = dict.fromkeys(tuple(row[name] for name in reference.referenced) for row in parent.rows)

    def select(batch: Sequence[tuple[object, ...]]) -> list[Row]:
        conditions = [
            " AND ".join(
                f"{rows.column(column)} = {rows.value(parent.table, referenced, image)}"
                for column, referenced, image in zip(reference.columns, reference.referenced, key)
            )
            for key in batch
        ]
        return rows.select(child, any_of(conditions), locks, limit=KEYS_MAX + 1)

    for found in in_batches(select, [key for key in keys if None not in key], len(reference.columns)):
        yield from found


def dependents(catalog: Catalog, rows: RowAccess, parents: Sequence[AffectedRows]) -> dict[Table, Dependents]:
    """Returns the direct and indirect dependent rows of `parents`, ordered so that parent tables precede their children.

    Raises BadRequest if the changes to these rows cannot be undone.
    """
    found: dict[Table, Dependents] = {}
    followed: set[tuple[Table, Identity, Set[str] | None]] = set()
    queue = deque(parents)
    while queue:
        for table, reached, written in children(catalog, rows, queue.popleft()):
            if written is not None and (not written.isdisjoint(table.key) or any(is_anonymous(table.key, row) for row in reached)):
                raise cannot_undo(
                    table.name, "a foreign key action would update the key of rows in this table, or would update rows that have no key"
                )
            known = found.setdefault(table, Dependents())
            known.written.update(written or ())
            known.reached.update(identity(table, row) for row in reached)
            known.rows |= by_identity(table, reached)
            new = [row for row in reached if (table, identity(table, row), written) not in followed]
            followed.update((table, identity(table, row), written) for row in new)
            check_row_count(table, len(followed))
            queue.append(AffectedRows(table, new, written))
    return found


def by_identity(table: Table, rows: Sequence[Row]) -> dict[Identity, list[Row]]:
    """Groups rows by the values that identify them (see `Identity`). A group can hold more than one row only if the table has no key or the
    key contains NULL.
    """
    grouped: dict[Identity, list[Row]] = {}
    for row in rows:
        grouped.setdefault(identity(table, row), []).append(row)
    return grouped


def check_row_count(table: Table, count: int) -> None:
    if count > KEYS_MAX:
        raise cannot_undo(table.name, f"a session may change at most {KEYS_MAX:,} rows, including rows changed by foreign keys")
