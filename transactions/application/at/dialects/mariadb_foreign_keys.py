"""Finds the foreign keys that reference a table on MariaDB and MySQL, and refuses a user from whom the server may hide one."""

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.application.at.catalog import ForeignKey, QualifiedName, ReferentialAction, Table, cannot_undo
from quorate.transactions.application.at.sql import SqlExecutor

SYSTEM_SCHEMAS = "information_schema", "mysql", "performance_schema", "sys"
REFERENCES = f"""
SELECT unique_constraint_schema, referenced_table_name, constraint_schema, table_name, constraint_name, delete_rule, update_rule
FROM information_schema.referential_constraints
WHERE constraint_schema NOT IN {SYSTEM_SCHEMAS} ORDER BY 3, 4, 5
"""
REFERENCE_COLUMNS = """
SELECT column_name, referenced_column_name FROM information_schema.key_column_usage
WHERE table_schema = {0} AND table_name = {1} AND constraint_name = {2} AND referenced_table_name IS NOT NULL ORDER BY ordinal_position
"""
TABLE_KEYS = "SELECT 1 FROM information_schema.table_constraints WHERE table_schema = {0} AND table_name = {1}"
SYSTEM_TABLES = ("mysql", "db"), ("sys", "sys_config"), ("performance_schema", "setup_actors")
"""Tables whose keys only a global privilege reveals."""
OPENED_TABLES = "SHOW SESSION STATUS WHERE variable_name IN ('Table_open_cache_hits', 'Table_open_cache_misses')"
_GRANT = re.compile(r"(?P<verb>GRANT|REVOKE) (?P<privileges>.+?) ON (?:\*|[`\"](?P<schema>.+?)[`\"])\.\* (?:TO|FROM) ")
_REVEALS_FOREIGN_KEYS = {"ALL PRIVILEGES", "INSERT", "UPDATE", "DELETE", "CREATE", "DROP", "REFERENCES", "INDEX", "ALTER", "TRIGGER"}

type Quote = Callable[[str], str]
_Keys = dict[QualifiedName, list[tuple[Any, ...]]]
"""For each referenced table, the schema, table, name, delete rule and update rule of its foreign keys."""


class _Visibility(NamedTuple):
    """The databases whose foreign keys a connection can see."""

    is_complete: bool = False
    patterns: Sequence[str] = ()
    """The databases as GRANT names them, if not all are visible."""
    needed_scope: str = ""
    """The database, or *, on which the user needs a privilege before any foreign key action can be ruled out."""


def references(sql: SqlExecutor, table: Table, quoted: Quote, *, is_update: bool) -> list[ForeignKey]:
    """Returns the foreign keys with an action that reference the table."""
    keys: _Keys = {}
    for row in sql.rows(REFERENCES):
        keys.setdefault(row[:2], []).append(row[2:])
    _check_foreign_keys_are_visible(sql, table, quoted, keys, is_update=is_update)
    found = []
    for schema, name, constraint, *rules in keys.get(table.qualified_name, ()):
        on_delete, on_update = map(ReferentialAction.of, rules)
        if on_delete is not ReferentialAction.NONE or on_update is not ReferentialAction.NONE:
            if not (pairs := sql.rows(REFERENCE_COLUMNS, schema, name, constraint)):  # MySQL can show a key without its columns.
                raise _hidden_keys(sql, quoted, table.name, quoted(schema))
            columns, referenced = zip(*pairs)
            found.append(ForeignKey((schema, name), columns, table.named(referenced), on_delete, on_update))
    return found


def _check_foreign_keys_are_visible(sql: SqlExecutor, table: Table, quoted: Quote, visible: _Keys, *, is_update: bool) -> None:
    """Raises BadRequest if a foreign key that references the table might be invisible to the database user.

    InnoDB does not count the rows that a foreign key action changes. In addition, the server shows a foreign key only to users who have
    a privilege other than SELECT on the referencing table. MySQL gives no sign of a hidden one, so it requires a global privilege.
    """
    if (visibility := _visibility(sql, quoted)).is_complete:
        return
    if visibility.needed_scope:
        raise _hidden_keys(sql, quoted, table.name, visibility.needed_scope)
    if not any(_matches(pattern, table.qualified_name[0]) for pattern in visibility.patterns):
        raise _hidden_keys(sql, quoted, table.name, quoted(table.qualified_name[0]))
    column = quoted(next(iter(table.stored)))
    statement = f"UPDATE {table.sql} SET {column} = {column}" if is_update else f"DELETE FROM {table.sql}"
    if _opens_more_tables(sql, statement, 1 + len(_reached_by_actions(table, visible, is_update=is_update))):
        raise _hidden_keys(sql, quoted, table.name, "*")


def check_privileges(sql: SqlExecutor, quoted: Quote) -> None:
    if scope := _visibility(sql, quoted).needed_scope:
        raise _hidden_keys(sql, quoted, "any table", scope)


def _visibility(sql: SqlExecutor, quoted: Quote) -> _Visibility:
    granted: dict[str | None, set[str]] = {}
    revoked: dict[str, set[str]] = {}
    for (line,) in sql.rows("SHOW GRANTS"):
        if (found := _GRANT.match(line)) and (privileges := _REVEALS_FOREIGN_KEYS & set(found["privileges"].split(", "))):
            (granted if found["verb"] == "GRANT" else revoked).setdefault(found["schema"], set()).update(privileges)
    if None not in granted:
        return _Visibility(patterns=[*filter(None, granted)], needed_scope="" if sql.is_mariadb else "*")
    for schema, privileges in revoked.items():  # These are MySQL's partial revokes.
        if schema not in SYSTEM_SCHEMAS and ("REFERENCES" in privileges or granted[None] <= privileges):
            return _Visibility(needed_scope=quoted(schema))
    # A global privilege is listed at once, but only new connections have it.
    witness = next((table for table in SYSTEM_TABLES if granted[None] - revoked.get(table[0], set())), None)
    return _Visibility(is_complete=True) if witness and sql.rows(TABLE_KEYS, *witness) else _Visibility(needed_scope="*")


def _hidden_keys(sql: SqlExecutor, quoted: Quote, table: str, scope: str) -> BadRequest:
    [(account,)] = sql.rows("SELECT CURRENT_USER()")
    user, _, host = account.rpartition("@")
    return cannot_undo(
        table,
        f"the server does not show {user} which foreign keys reference it. Restart the application after an administrator has run: "
        f"GRANT REFERENCES ON {scope}.* TO {quoted(user)}@{quoted(host)};",
    )


def _reached_by_actions(table: Table, visible: _Keys, *, is_update: bool) -> set[QualifiedName]:
    """Returns the tables to which visible ON UPDATE or ON DELETE actions lead, directly or in several steps."""
    reached: set[QualifiedName] = set()
    pending = [table.qualified_name]
    while pending:
        for schema, name, _, on_delete, on_update in visible.get(pending.pop(), ()):
            if ReferentialAction.of(on_update if is_update else on_delete) is not ReferentialAction.NONE and (schema, name) not in reached:
                reached.add((schema, name))
                pending.append((schema, name))
    return reached


def _opens_more_tables(sql: SqlExecutor, statement: str, known_count: int) -> bool:
    """Returns True if a statement would open tables that the database user cannot see, such as those in another database.

    When MariaDB prepares a write, it opens every table that is reachable through triggers and through the foreign key actions for that
    kind of write. This function counts those tables.
    """

    def opened_count(statement: str) -> int:
        before = sum(int(count) for _, count in sql.rows(OPENED_TABLES))
        sql.rows("PREPARE quorate_plan FROM {0}", statement)
        sql.execute("DEALLOCATE PREPARE quorate_plan")
        return sum(int(count) for _, count in sql.rows(OPENED_TABLES)) - before

    # The first attempt may also open the statistics tables. With log_output=TABLE, every statement opens the general log.
    extra_counts = (opened_count(statement) - known_count for _ in range(2))
    return all(count > 0 and count > opened_count("DO 0") for count in extra_counts)


def _matches(pattern: str, schema: str) -> bool:
    """Returns True if the database name in a GRANT, which may contain LIKE wildcards, matches the schema."""
    wildcards = {"%": ".*", "_": "."}
    expression = "".join(wildcards.get(part, re.escape(part[-1])) for part in re.findall(r"\\.|.", pattern))
    return re.fullmatch(expression, schema) is not None
