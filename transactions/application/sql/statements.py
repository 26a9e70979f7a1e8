"""Recognizes SQL statements that would end the open transaction or write data, so that they can be refused before they run.

The check is lexical, so it misses some cases, such as SQL that is built at run time. `OpenTransaction` detects those cases after the
statement has run. Source: "Statements That Cause an Implicit Commit" in the MySQL and MariaDB manuals.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

Routine = tuple[str | None, str]
"""The schema and the name of a stored procedure. A schema of None means the current database."""
Query = Callable[[str], Sequence[Any]]
"""A function that runs a query on the connection of the statement that is being checked, and returns its rows."""

_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE
_ORDINARY = re.compile(r"\s*(?:SELECT|INSERT|UPDATE|DELETE|WITH)\b", _FLAGS)
_ROLLBACK = r"ROLLBACK\b(?!\s+(?:(?:WORK|TRANSACTION)\s+)?TO\b)"

_STANDARD_QUOTED = re.compile(
    r"""--[^\n]* | /\*.*?\*/ | \bE'(?:[^'\\]|\\.|'')*' | '[^']*' | "[^"]*" | (?<![\w$])(\$(?:[^\W\d]\w*)?\$).*?\1""", _FLAGS
)
_STANDARD_END = re.compile(rf"\s*(COMMIT\b | END\b | ABORT\b | PREPARE\s+TRANSACTION\b | {_ROLLBACK})", _FLAGS)
_FUNCTION_BODY = re.compile(r"\bBEGIN\s+ATOMIC\b.*?;\s*END\b", _FLAGS)

# The server executes the text of a comment that starts with /*! or /*M!, so only its delimiters are removed.
_MYSQL_QUOTED = re.compile(
    r"""(?P<name>`[^`]*`) | --\s[^\n]* | \#[^\n]* | /\*M?!\d* | /\*.*?\*/ | \*/
    | (?P<dynamic>\b(?:EXECUTE\s+IMMEDIATE|PREPARE\s+\w+\s+FROM)\s+(?:CONCAT\s*\(\s*)?)?
      (?P<literal>'(?:[^'\\]|\\.)*' | "(?:[^"\\]|\\.)*")""",
    _FLAGS,
)
_MYSQL_VERBS = rf"""(
    COMMIT\b | {_ROLLBACK} | BEGIN(?=\s*(?:WORK\s*)?(?:;|$)) | START\s+TRANSACTION\b | XA\s+(?!RECOVER\b)\w+
    | (?:CREATE|DROP)\b(?!\s+(?:OR\s+REPLACE\s+)?(?:TEMPORARY|PREPARE)\b)
    | (?:ALTER|RENAME|GRANT|REVOKE|LOCK|FLUSH|RESET|INSTALL|UNINSTALL)\b | TRUNCATE\b(?!\s*\()
    | (?:ANALYZE|CHECK|OPTIMIZE|REPAIR)\s+(?:(?:LOCAL|NO_WRITE_TO_BINLOG)\s+)?TABLES?\b | (?:CACHE|LOAD)\s+INDEX\b
    | SET\s+PASSWORD\b | SET\s(?:[^;]*?[\s,.])?(?:@@)?autocommit(?=\s*:?=(?!\s*(?:0|OFF|FALSE)\b))
)"""
_MYSQL_END = re.compile(rf"(?:^|;)\s*(?:SET\s+STATEMENT\b[^;]*?\bFOR\s+)?{_MYSQL_VERBS}", _FLAGS)
_MYSQL_END_IN_BODY = re.compile(rf"(?:^|;|\b(?:BEGIN|ATOMIC|THEN|ELSE|DO|LOOP|REPEAT|SQLEXCEPTION|FOUND)\s)\s*{_MYSQL_VERBS}", _FLAGS)
_MYSQL_COMPOUND = re.compile(r"\s*(?:BEGIN\s+NOT\s+ATOMIC|IF|CASE|LOOP|WHILE|REPEAT|FOR)\b", _FLAGS)
_MYSQL_CALL = re.compile(r"\bCALL\s+(?:(`[^`]+`|[\w$]+)\s*\.\s*)?(`[^`]+`|[\w$]+)", _FLAGS)

_HARMLESS = re.compile(
    r"""[\s(]*(?:$ | (?:
        SHOW | DESC | DESCRIBE | SET(?!\s+STATEMENT\b(?!.*?\bFOR\s+SELECT\b)) | RESET | USE | PRAGMA | LISTEN | UNLISTEN | NOTIFY
        | FETCH | MOVE | CLOSE | DISCARD | DEALLOCATE | ATTACH | DETACH | CHECK | CHECKSUM | VACUUM | DROP\s+TEMPORARY
        | ANALY[SZ]E(?!\s+(?:FORMAT\s*=\s*\w*\s*)?(?:INSERT|UPDATE|DELETE|REPLACE|WITH)\b) | OPTIMIZE | REINDEX | CLUSTER | CHECKPOINT
        | BEGIN(?!\s+NOT\b) | START | SAVEPOINT | RELEASE | COMMIT | END | ROLLBACK | LOCK | UNLOCK | EXPLAIN(?!.*\bANALY[SZ]E\b)
    )\b)""",
    _FLAGS,
)
_QUERY = re.compile(
    r"""[\s(]*(?:
        SELECT | WITH | VALUES | TABLE | DECLARE | EXPLAIN(?!.*\bEXECUTE\b) | ANALYZE\s+WITH | COPY(?=\b.*\bTO\s+STDOUT\b)
        | PREPARE\s+\w+\s*(?:\([^()]*\)\s*)?\bAS
        | CREATE\s+(?:OR\s+REPLACE\s+|GLOBAL\s+|LOCAL\s+)?TEMP(?:ORARY)?\s+(?:TABLE|VIEW)
    )\b""",
    _FLAGS,
)
"""Matches the start of a statement that changes no persistent row, unless the rest of it contains a write."""
_MYSQL_EVALUATION = re.compile(r"\s*(?:SET|(?P<do>DO))\b(?!\s*\$)", _FLAGS)
_PREVIOUS_RESULT = re.compile(
    r"""\b(?:ROW_COUNT|FOUND_ROWS)\s*\(\s*\) | @@(?:\w+\.)?(?:warning|error)_count\b | \bGET\s+(?:CURRENT\s+)?DIAGNOSTICS\b
    | \bSHOW\s+(?:COUNT\s*\(\s*\*\s*\)\s*)?(?:WARNINGS|ERRORS)\b""",
    _FLAGS,
)
_COUNTED = re.compile(r"\s*(?:INSERT(?=.*\b(?:SELECT|IGNORE|CONFLICT|DUPLICATE)\b)|UPDATE|DELETE)\b(?!.*;)", _FLAGS)
"""The writes that can find nothing to do. Any other INSERT reports no row only if a trigger has redirected it."""
_INERT_CLAUSE = re.compile(
    r"\b(?:FOR\s+(?:NO\s+KEY\s+)?UPDATE | ON\s+(?:UPDATE|(?:COMMIT\s+)?DELETE) | (?<!INSERT\s)INTO\s+TEMP(?:ORARY)?\s+TABLE)\b", _FLAGS
)
_WRITE_IN_QUERY = re.compile(r"(?<![\w$.])(?:INTO\b(?!\s*@) | UPDATE\b.*\bSET\b | DELETE\s | CREATE\s)", _FLAGS)

_NAME = r"""(?:[\w$]+ | "[\w$ -]+" | `[\w$ -]+`)"""
_TABLE = rf"(?:ONLY\s+)?((?:{_NAME}\.)*{_NAME})(?:\s+AS\s+{_NAME})?"
_SINGLE_TABLE_WRITE = re.compile(
    rf"""\s*(?:
        (?:(?:INSERT(?:\s+IGNORE|\s+OR\s+\w+)?|REPLACE)\s+INTO|COPY)\s+{_TABLE}(?=\s*\(|\s+\w) | UPDATE\s+{_TABLE}\s+SET\b
        | (?:DELETE\s+FROM|TRUNCATE(?:\s+TABLE)?|DROP\s+TABLE(?:\s+IF\s+EXISTS)?)\s+{_TABLE}(?:\s+WHERE\b|[\s;]*$)
    )""",
    _FLAGS,
)
_TEMPORARY_TABLE = {
    "postgresql": "SELECT 1 FROM pg_class WHERE oid = to_regclass('{}') AND relpersistence = 't' AND relkind = 'r'",
    "sqlite": """SELECT 1 FROM sqlite_temp_master WHERE type = 'table' AND name = trim('{}', '"`') COLLATE NOCASE""",
}
"""The queries that find a temporary table. They exclude temporary views, because a write to a view reaches its table."""


def is_write(sql: str, *, is_mysql: bool, query: Query | None = None) -> bool:
    """Returns True unless `sql` leaves all persistent rows unchanged. Writes by a function that a query calls are not recognized.

    With `query`, a SET or DO statement of MariaDB or MySQL counts as a write if it calls a stored function.
    """
    for statement in split_statements(sql, is_mysql):
        evaluation = _MYSQL_EVALUATION.match(statement) if is_mysql else None
        if evaluation and query is not None and _calls_stored_function(statement, query):
            return True
        code = re.sub("`[^`]*`", " ", statement) if is_mysql else statement
        if _HARMLESS.match(code) or (evaluation and evaluation["do"]):
            continue
        if not (start := _QUERY.match(code)) or _WRITE_IN_QUERY.search(_INERT_CLAUSE.sub(" ", code[start.end() :])):
            return True
    return False


def split_statements(sql: str, is_mysql: bool) -> list[str]:
    """Returns the statements of `sql` without their comments and string literals."""
    return (_mysql_code(sql) if is_mysql else _STANDARD_QUOTED.sub(" ", sql)).rstrip("; \t\r\n").split(";")


def _calls_stored_function(statement: str, query: Query) -> bool:
    names = ", ".join(f"'{name}'" for name in re.findall(r"([\w$]+)`?\s*\(", statement))
    functions = "SELECT 1 FROM information_schema.routines WHERE routine_type = 'FUNCTION' AND routine_schema <> 'sys'"
    return bool(names and not reads_previous_result(statement) and query(f"{functions} AND routine_name IN ({names})"))


def names_in(sql: str) -> set[str]:
    """Returns everything in `sql` that might be an identifier, both as it is written and in lower case."""
    names = {*re.findall(r"[\w$]+", sql), *re.findall(r'["`](?=([^"`]+)["`])', sql)}
    return names | {name.lower() for name in names}


def reads_previous_result(sql: str) -> bool:
    """Returns True if a query just before `sql` would change its effect on MariaDB or MySQL."""
    return _PREVIOUS_RESULT.search(sql) is not None and _PREVIOUS_RESULT.search(_mysql_code(sql)) is not None


def written_table(sql: str, *, is_mysql: bool) -> str | None:
    """Returns the only table that `sql` writes, spelled as in the statement, or None if the statement is not that simple.

    The result contains no character that is special in a string literal.
    """
    found = _SINGLE_TABLE_WRITE.match(sql)
    return "".join(found.groups("")) if found and len(split_statements(sql, is_mysql)) == 1 else None


def writes_temporary_table(sql: str, backend: str, query: Query) -> bool:
    """Returns True if the database confirms that `sql` writes only a temporary table. `backend` is the name of the database product."""
    is_mysql = backend in ("mariadb", "mysql")
    if (table := written_table(sql, is_mysql=is_mysql)) is not None:
        with suppress(Exception):  # For example, the table does not exist. The caller then refuses the statement.
            if is_mysql:
                return bool(query(f"SHOW CREATE TABLE {table}")[0][1].startswith("CREATE TEMPORARY"))
            return bool(query(_TEMPORARY_TABLE[backend].format(table)))
    return False


def has_changed_nothing(sql: str, cursor: Any) -> bool:
    """Returns True if the DBAPI cursor that has just run the write `sql` proves that no row was changed."""
    # The row count omits the writes of a CTE. SQLite counts the rows of a RETURNING clause only once they have been fetched.
    return cursor.rowcount == 0 and not cursor.description and _COUNTED.match(sql) is not None


def is_ordinary(sql: str) -> bool:
    """Returns True if `sql` is a single SELECT, INSERT, UPDATE or DELETE statement. Such a statement needs no further check."""
    return ";" not in sql and _ORDINARY.match(sql) is not None


def standard_ending(sql: str, *, is_single: bool = False) -> str | None:
    """Returns the keywords in `sql` that end a PostgreSQL or SQLite transaction. With `is_single`, only the first statement is checked."""
    statements = _FUNCTION_BODY.sub(" ", _STANDARD_QUOTED.sub(" ", sql)).lstrip("; \t\r\n").split(";")
    for statement in statements[:1] if is_single else statements:
        if found := _STANDARD_END.match(statement):
            return _keywords(found)
    return None


def mysql_ending(sql: str, definition_of: Callable[[Routine], str]) -> str | None:
    """Returns the keywords in `sql` that would end a MySQL or MariaDB transaction, or None.

    Stored procedures that `sql` calls, directly or indirectly, are also checked.
    """
    code = _mysql_code(sql)
    if found := (_MYSQL_END_IN_BODY if _MYSQL_COMPOUND.match(code) else _MYSQL_END).search(code):
        return _keywords(found)
    called = _called(code, None)
    for schema, name in called:  # The list grows during the iteration, and each procedure is added only once.
        body = _mysql_code(definition_of((schema, name)))
        if found := _MYSQL_END_IN_BODY.search(body):
            return f"{_keywords(found)} in the procedure {name}"
        called += [routine for routine in _called(body, schema) if routine not in called]
    return None


def _mysql_code(sql: str) -> str:
    """Returns the SQL text without comments and string literals. The contents of a literal that is executed as dynamic SQL are kept as a
    separate statement.
    """

    def replacement(found: re.Match[str]) -> str:
        return f"; {found['literal'][1:-1]} " if found["dynamic"] else (found["name"] or " ").replace(";", " ")

    return _MYSQL_QUOTED.sub(replacement, sql)


def _called(code: str, default_schema: str | None) -> list[Routine]:
    return list(dict.fromkeys((schema.strip("`") or default_schema, name.strip("`")) for schema, name in _MYSQL_CALL.findall(code)))


def _keywords(found: re.Match[str]) -> str:
    return " ".join(found[1].upper().split())
