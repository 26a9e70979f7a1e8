"""Reads the definitions of the stored routines that a statement calls, to find out whether the call can write.

Invariant: a call counts as a write unless every definition is readable and has no keyword that writes. A read-only transaction would be
more exact, but MariaDB and MySQL cannot make a transaction read-only once it has begun.
"""

import re

from quorate.transactions.application.sql.statements import Query, names_in, reads_previous_result, split_statements

_INVOCATION = re.compile(r"(?i)\s*(CALL|DO|EXECUTE|SET(?!\s+STATEMENT\b))\b")
_CALLED = re.compile(r"""(?i)\b(?:CALL|EXECUTE)\s+(?:(?:[\w$]+|["`][^"`]+["`])\s*\.\s*)?([\w$]+|["`][^"`]+)""")
_WRITE = re.compile(
    r"""(?ix)\b(?:
        (?:INSERT|REPLACE|TRUNCATE)(?!\() | (?<!\bFOR[ ])UPDATE | DELETE | MERGE | COPY | LOAD | IMPORT | REFRESH | EXECUTE
        | CREATE | ALTER | DROP | RENAME | GRANT | REVOKE | REASSIGN | setval | lo_\w+ | lowrite
        | STATEMENT\b(?s:.*)\bFOR[ ]UPDATE  # In the SET STATEMENT of MariaDB, these words begin an UPDATE.
    )\b"""
)
_COMMENT_LINE = re.compile(r"""(?m)^[ \t]*--[ ][^'"`$*\r\n]*\r?$""")
"""The only text that is ignored in a definition. Literals cannot be recognized, because MariaDB reports them without their escapes."""
_MYSQL = """
    SELECT routine_name, routine_definition FROM information_schema.routines
    WHERE routine_name IN ({0}) AND (routine_schema = DATABASE() OR routine_schema IN ({0}))"""
_DEFINITIONS = {
    "postgresql": """
        SELECT proname, CASE
            WHEN lanname = 'plpgsql' OR lanname = 'sql' AND prosrc <> '' AND prosrc !~* 'into' THEN prosrc
            WHEN lanname = 'sql' AND prosrc = '' THEN regexp_replace(pg_get_functiondef(p.oid), 'CREATE OR REPLACE', '')
            WHEN provolatile <> 'v' THEN ' ' END
            || concat(' ', pg_get_expr(proargdefaults, 0), ' ', replace(array_to_string(proconfig, ' '), 'search_path', ''))
        FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE proname IN ({0}) AND pronamespace <> 'pg_catalog'::regnamespace
        UNION ALL SELECT name, CASE WHEN statement !~* 'into' THEN statement END FROM pg_prepared_statements WHERE name IN ({0})""",
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
}
"""The query for routines by name. A definition is NULL if it is hidden, is in another language or might create a table with INTO.

On PostgreSQL, a definition includes the defaults of the routine's parameters and the schemas of its own search path.
"""


def called_routines(sql: str, backend: str, query: Query) -> list[tuple[str, str | None]]:
    """Returns the name and the definition of each routine that a statement such as CALL mentions, directly or through another routine."""
    if _invocation(sql, backend) is None:
        return []
    routines: list[tuple[str, str | None]] = []
    known: set[str] = set()
    while added := names_in(sql.replace("$", " ") + " " + sql) - known:  # A dollar sign is part of either a name or a quote.
        known |= added
        names = ", ".join(f"'{name}'" for name in known if re.fullmatch(r"[\w$ .-]+", name))
        routines = list(query(_DEFINITIONS[backend].format(names)))
        sql = "\n".join(definition or "" for _, definition in routines)
    return routines


def is_reading_call(sql: str, backend: str, query: Query) -> bool:
    """Returns True if `sql` is a single CALL, DO, EXECUTE or SET statement that cannot write. `backend` names the database product."""
    if (invocation := _invocation(sql, backend)) is None:
        return False
    verb, arguments = invocation[1].upper(), invocation.string[invocation.end() :]
    if backend == "postgresql" and verb == "DO":
        if arguments.lower().split() not in ([], ["language", "plpgsql"]) or "\\" in sql:  # An escape sequence could hide a keyword.
            return False
        arguments = sql
    elif backend != "postgresql" and verb == "EXECUTE":
        return False
    routines = called_routines(sql, backend, query)
    code = _COMMENT_LINE.sub("", "\n".join([arguments, *(definition or "" for _, definition in routines)]))
    called = {name.lstrip('"`').lower() for name in _CALLED.findall(f"{sql}\n{code}")}
    is_known = called <= {name.lower() for name, _ in routines} and all(definition for _, definition in routines)
    return is_known and not _WRITE.search(code)


def _invocation(sql: str, backend: str) -> re.Match[str] | None:
    """Matches a single statement whose routines can be looked up."""
    is_mysql = backend != "postgresql"
    if backend not in _DEFINITIONS or (is_mysql and reads_previous_result(sql)):
        return None
    first, *others = split_statements(sql, is_mysql)
    return None if others else _INVOCATION.match(first)
