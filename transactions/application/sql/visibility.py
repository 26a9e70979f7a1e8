"""Keeps Quorate's own SQL from changing what the application's statements return.

Invariant: a statement that asks about earlier ones, as with `ROW_COUNT()` or `lastval()`, is refused if the answer would describe a
statement of Quorate. The servers cannot restore such an answer.
"""

import re
from weakref import WeakSet

from quorate.errors import BadRequest
from quorate.transactions.application.sql.statements import is_ordinary, reads_previous_result, split_statements

_READS_ID = re.compile(r"(?i)\b(?:LAST_INSERT_ID|lastval|last_insert_rowid)\s*\(\s*\)")
_GENERATES_ID = re.compile(r"(?i)\b(?:INSERT|nextval|LAST_INSERT_ID)\b")

_with_own_id: WeakSet[object] = WeakSet()
"""The connections whose latest generated id is that of a row in the outbox or the inbox."""


def check_independent(sql: str, cause: str, remedy: str) -> None:
    """Raises BadRequest if a statement of MariaDB or MySQL asks about the previous one, which `cause` has made one of Quorate's."""
    if reads_previous_result(sql):
        raise BadRequest(f"{cause}, so ROW_COUNT(), FOUND_ROWS() and the warnings would not describe your previous statement; {remedy}")


def follow_generated_ids(connection: object, backend: str, sql: str) -> None:
    """Observes each statement before it runs. Raises BadRequest if it would read an id that Quorate's insert has generated."""
    if _with_own_id and connection in _with_own_id:
        if _READS_ID.search(";".join(split_statements(sql, backend in ("mariadb", "mysql")))):
            raise BadRequest(
                "the latest generated id on this connection is that of a message in the outbox or the inbox; read your row's id "
                "directly after its INSERT, or use RETURNING"
            )
        if _GENERATES_ID.search(sql) or not is_ordinary(sql):
            _with_own_id.discard(connection)
    # In SQLite, every row has a generated id.
    if sql.startswith("INSERT INTO quorate_outbox (") or (backend == "sqlite" and sql.startswith("INSERT INTO quorate_inbox ")):
        _with_own_id.add(connection)
