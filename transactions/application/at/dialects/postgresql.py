"""AT mode on PostgreSQL.

An image is the text form of a value. The server can cast that text back to the original value for every data type.
"""

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from quorate.errors import BadRequest, own_refusal
from quorate.transactions.application.at.catalog import (
    Column,
    ForeignKey,
    QualifiedName,
    ReferentialAction,
    SchemaVersion,
    Settings,
    Table,
    cannot_undo,
    choose_key,
)
from quorate.transactions.application.at.dialects.base import DeletionCounter, ImageDialect
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.syntax.statement import Kind

SETTINGS = "TimeZone", "DateStyle", "IntervalStyle", "extra_float_digits", "bytea_output", "lc_monetary", "search_path", "role"
"""The session settings that affect privileges, the text form of images, or the resolution of table names in triggers."""
TRIGGER_EVENTS = {Kind.INSERT: 4, Kind.DELETE: 8, Kind.UPDATE: 16}
"""The bit of pg_trigger.tgtype for each kind of statement."""
ACTIONS = {"c": ReferentialAction.CASCADE, "n": ReferentialAction.SET, "d": ReferentialAction.SET}
TRANSIENT = "08", "25006", "25P", "40", "53", "55P03", "55006", "57", "58"
"""The SQLSTATEs for lost connections, read-only servers, deadlocks, lack of resources, lock waits, shutdowns and I/O errors."""

# Every change to a definition replaces a row in these catalogs, which gives the row a new xmin. A foreign key to the table adds triggers.
# has_column_privilege reads the current catalog, so it reveals a column that is newer than a REPEATABLE READ snapshot.
VERSION = f"""
SELECT concat_ws(':', c.oid, c.xmin, c.relnamespace::regnamespace, current_user,
        (SELECT sum(xmin::text::bigint) FROM pg_attribute WHERE attrelid = c.oid),
        (SELECT sum(xmin::text::bigint) FROM pg_constraint WHERE conrelid = c.oid),
        (SELECT sum(xmin::text::bigint) FROM pg_trigger WHERE tgrelid = c.oid),
        (SELECT sum(xmin::text::bigint) FROM pg_index WHERE indrelid = c.oid),
        (SELECT sum(xmin::text::bigint) FROM pg_policy WHERE polrelid = c.oid),
        (SELECT count(*) FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'r')),
    has_column_privilege(c.oid, (c.relnatts + 1)::int2, 'SELECT') IS NULL,
    {", ".join(f"current_setting('{name}')" for name in SETTINGS)}
FROM pg_class AS c
"""
# The lowest three bits of tgtype stand for ROW, BEFORE and INSERT. A function that is not volatile cannot see the earlier rows of its
# statement, and pg_depend lists only the functions that are not built in.
TABLE = """
SELECT c.oid::bigint, n.nspname::text, c.relname::text, root.oid::bigint, root_schema.nspname::text, root.relname::text,
    c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND NOT EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid),
    c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid),
    c.relkind = 'p',
    row_security_active(c.oid),
    EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND confrelid IN (c.oid, root.oid)) OR EXISTS (SELECT FROM pg_trigger
     WHERE NOT tgisinternal AND tgtype::int & 7 IN (4, 5, 6)
        AND (tgrelid = c.oid OR tgrelid IN (SELECT relid FROM pg_partition_tree(c.oid))))
    OR EXISTS (SELECT FROM (SELECT tableoid, oid, adrelid FROM pg_attrdef UNION ALL SELECT tableoid, oid, conrelid FROM pg_constraint
            UNION ALL SELECT tableoid, oid, tgrelid FROM pg_trigger) AS part (classid, objid, relid)
        JOIN pg_depend USING (classid, objid) JOIN pg_proc AS f ON refclassid = f.tableoid AND refobjid = f.oid AND provolatile <> 'v'
        WHERE relid = c.oid OR relid IN (SELECT relid FROM pg_partition_tree(c.oid))),
    (SELECT coalesce(bit_or(tgtype::int), 0) FROM pg_trigger
     WHERE NOT tgisinternal AND (tgrelid = c.oid OR tgrelid IN (SELECT relid FROM pg_partition_tree(c.oid))))
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
JOIN pg_class AS root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
JOIN pg_namespace AS root_schema ON root_schema.oid = root.relnamespace
WHERE c.oid = to_regclass({0})
"""
COLUMNS = """
SELECT a.attname::text, format('%I.%I', n.nspname, t.typname), NOT a.attnotnull, a.attgenerated <> '', a.attidentity <> '',
    EXISTS (SELECT FROM pg_index WHERE indrelid = a.attrelid AND a.attnum = ANY (indkey) AND indisunique),
    EXISTS (SELECT FROM pg_constraint WHERE conrelid = a.attrelid AND contype = 'f' AND a.attnum = ANY (conkey)),
    EXISTS (SELECT FROM pg_constraint WHERE confrelid = a.attrelid AND a.attnum = ANY (confkey)
        AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')))
FROM pg_attribute AS a JOIN pg_type AS t ON t.oid = a.atttypid JOIN pg_namespace AS n ON n.oid = t.typnamespace
WHERE a.attrelid = CAST({0} AS bigint) AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum
"""


def _names(table: str, numbers: str) -> str:
    return (
        f"ARRAY(SELECT attname::text FROM unnest({numbers}) WITH ORDINALITY AS u (number, place) "
        f"JOIN pg_attribute ON attrelid = {table} AND attnum = number ORDER BY place)"
    )


UNIQUE_KEYS = f"""
SELECT CASE WHEN indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
    THEN {_names("indrelid", "(indkey::int2[])[0:indnkeyatts - 1]")} ELSE ARRAY[''] END
FROM pg_index WHERE indrelid = CAST({{0}} AS bigint) AND (indisunique OR indisexclusion)
ORDER BY indisprimary DESC, indexrelid
"""
# A foreign key of a partitioned table is repeated for each partition. If the database user lacks the privileges to lock the referencing
# rows, the write audit detects changes to them.
REFERENCES = f"""
SELECT n.nspname::text, c.relname::text, {_names("k.conrelid", "k.conkey")}, {_names("k.confrelid", "k.confkey")},
    k.confdeltype::text, k.confupdtype::text
FROM pg_constraint AS k JOIN pg_class AS c ON c.oid = k.conrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE k.oid IN (SELECT tgconstraint FROM pg_trigger WHERE tgrelid = to_regclass({{0}})) AND k.confrelid = to_regclass({{0}})
    AND (k.confdeltype IN ('c', 'n', 'd') OR k.confupdtype IN ('c', 'n', 'd'))
    AND NOT EXISTS (SELECT FROM pg_constraint AS parent WHERE parent.oid = k.conparentid AND parent.confrelid = k.confrelid)
    AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'UPDATE')
ORDER BY k.oid
"""
# pg_settings does not list custom settings such as app.tenant, so their names are taken from the code that can read them.
CUSTOM_SETTINGS = r"""
SELECT DISTINCT (regexp_matches(source, $$current_setting\s*\(\s*'(\w+(?:\.\w+)+|application_name)'$$, 'gi'))[1] FROM (
    SELECT concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) FROM pg_policy
    UNION ALL SELECT CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END FROM pg_proc
    WHERE prokind = 'f' AND pronamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
) AS code (source) ORDER BY 1
"""
# The system catalogs are included, so that TRUNCATE, DDL and large-object writes in a function are also detected.
WRITTEN = "pg_stat_get_xact_tuples_inserted(oid) + pg_stat_get_xact_tuples_updated(oid) + pg_stat_get_xact_tuples_deleted(oid)"
COUNTS = f"""
SELECT coalesce(pg_partition_root(oid), oid)::bigint, coalesce(pg_partition_root(oid), oid::regclass)::text, relispartition, n,
    pg_stat_get_xact_tuples_deleted(oid)
FROM (SELECT oid, relispartition, {WRITTEN} AS n FROM pg_class WHERE relkind IN ('r', 'm') OFFSET 0) AS counts WHERE n > 0
"""
COUNTS_WIDTH = 6
"""The number of columns of `COUNTS`, plus one for the setting track_counts."""
TRACKS = "current_setting('track_counts')::boolean"
# SQL cannot raise an error, and PL/pgSQL may be missing, so the message is cast to a number. The statement is planned every time. The
# planner does not estimate the selectivity of a CASE, which makes the statement a third cheaper.
GUARD = f"""
SELECT concat('unrecorded writes to ', oid::regclass, '; track_counts is ', current_setting('track_counts'))::int FROM pg_class
WHERE CASE WHEN relkind = 'r' OR relkind = 'm' THEN {WRITTEN} > {{0}} OR NOT {TRACKS} END
"""
_USUAL_KEY = re.compile(r'pg_catalog\.(int\d|text|"varchar"|uuid)')
_GUARD_ERROR = re.compile("unrecorded writes to (.*); track_counts is on")


class TableId(int):
    """The OID of a table. Converting it to a string gives the table's name."""

    name: str
    is_partitioned: bool

    def __new__(cls, oid: int, name: str, *, is_partitioned: bool) -> TableId:
        self = super().__new__(cls, oid)
        self.name, self.is_partitioned = name, is_partitioned
        return self

    def __str__(self) -> str:
        return self.name


def _with_counts(query: str) -> str:
    """Appends the columns of `COUNTS` to a query that returns one row and ends with the column `TRACKS`."""
    return f"SELECT * FROM ({query}) AS first LEFT JOIN ({COUNTS}) AS counts ON true"


def _counts(rows: Sequence[tuple[Any, ...]]) -> Counter[Hashable]:
    counts: Counter[Hashable] = Counter()
    for is_tracked, oid, name, is_partitioned, count, deleted_count in rows:
        if not is_tracked:
            raise BadRequest(
                "track_counts is off, but AT mode needs the server's statistics to detect writes by triggers and functions; "
                "set track_counts = on"
            )
        if oid is not None:
            table = TableId(oid, name, is_partitioned=is_partitioned)
            deletions = DeletionCounter(table)
            counts[table], counts[deletions] = counts.get(table, 0) + count, counts.get(deletions, 0) + deleted_count
    return counts


class PostgreSQLImageDialect(ImageDialect):
    language = "postgres"
    clock = "SELECT CAST(extract(epoch FROM now()) AS bigint)"
    blob = "BYTEA"
    update_locks = " FOR NO KEY UPDATE"
    continues_after_errors = False
    counts_while_locking = True
    batch_rows_min = 8  # A single statement returns its own images.
    insert_override = "OVERRIDING SYSTEM VALUE "

    def blob_literal(self, data: bytes) -> str:
        return f"decode('{data.hex()}', 'hex')"

    def undo_isolation(self, sql: SqlExecutor) -> str | None:
        return "READ COMMITTED"

    def lock_table(self, sql: SqlExecutor, qualified_name: QualifiedName, *, is_written: bool) -> SchemaVersion:
        return self._version(sql, qualified_name, sql.rows(self._version_query(sql, qualified_name)))

    def lock_and_count(self, sql: SqlExecutor, qualified_name: QualifiedName) -> tuple[SchemaVersion, Counter[Hashable]]:
        found = sql.rows(_with_counts(f"SELECT *, {TRACKS} FROM ({self._version_query(sql, qualified_name)} OFFSET 0) AS version"))
        version = self._version(sql, qualified_name, [row[:-COUNTS_WIDTH] for row in found])
        return version, _counts([row[-COUNTS_WIDTH:] for row in found])

    def _version_query(self, sql: SqlExecutor, qualified_name: QualifiedName) -> str:
        name = self.quoted(*qualified_name)
        # Naming the table takes a lock before the query takes its snapshot. A trigger that is created after this query is caught by the
        # audit.
        return f"{VERSION} WHERE c.oid = to_regclass({sql.bind(name)}) AND NOT EXISTS (SELECT FROM ONLY {name} WHERE false)"

    def _version(self, sql: SqlExecutor, qualified_name: QualifiedName, found: Sequence[tuple[Any, ...]]) -> SchemaVersion:
        if not found or not found[0][1]:
            raise own_refusal(
                f"the definition of {qualified_name[1]} changed after this transaction took its snapshot; retry the transaction"
            )
        definition, _, *values = found[0]
        settings = dict(zip(SETTINGS, values))
        if int(settings["extra_float_digits"]) < 1:  # Otherwise the text form of a float would be rounded.
            sql.execute("SET LOCAL extra_float_digits = 3")
            settings["extra_float_digits"] = "3"
        return SchemaVersion(definition, settings)

    def describe(self, sql: SqlExecutor, qualified_name: QualifiedName) -> Table:
        [found] = sql.rows(TABLE, self.quoted(*qualified_name))
        oid, schema, name, root_oid, root_schema, root_name, is_ordinary, has_children, *rest = found
        is_partitioned, has_row_security, checks_after_insert, trigger_bits = rest
        if not is_ordinary:
            raise cannot_undo(name, "it is a view, a foreign or temporary table, or a table with rules")
        if has_children:
            raise cannot_undo(name, "other tables inherit from the table, and AT mode does not support table inheritance")
        rows = sql.rows(COLUMNS, oid)
        columns = {
            column: Column(column, type, is_nullable, is_computed, is_auto_increment=is_identity)
            for column, type, is_nullable, is_computed, is_identity, *_ in rows
        }
        unique = tuple(tuple(names) for (names,) in sql.rows(UNIQUE_KEYS, oid))
        key = choose_key(unique, columns)
        return Table(
            name=root_name if root_schema == "public" else f"{root_schema}.{root_name}",
            qualified_name=(schema, name),
            root_schema=root_schema,
            sql=self.quoted(schema, name),
            columns={name: column._replace(is_in_key=name in key) for name, column in columns.items()},
            key=key,
            unique=unique,
            indexed=frozenset(column for column, *_, is_indexed, is_foreign, _ in rows if is_indexed or is_foreign),
            foreign=frozenset(column for column, *_, is_foreign, _ in rows if is_foreign),
            referenced=frozenset(column for column, *_, is_referenced in rows if is_referenced),
            has_triggers=bool(trigger_bits or is_partitioned),  # The schema version does not reflect triggers on individual partitions.
            is_partitioned=is_partitioned,
            triggered=frozenset(kind for kind, bit in TRIGGER_EVENTS.items() if trigger_bits & bit),
            has_row_security=has_row_security,
            checks_whole_insert=checks_after_insert or has_row_security,
            settings=tuple(name for (name,) in sql.rows(CUSTOM_SETTINGS)) if trigger_bits or has_row_security else (),
            counter=TableId(root_oid, root_name, is_partitioned=is_partitioned or root_oid != oid),
        )

    def references(self, sql: SqlExecutor, table: Table, *, is_update: bool = False) -> list[ForeignKey]:
        return [
            ForeignKey(
                (schema, name), tuple(columns), tuple(referenced), *(ACTIONS.get(action, ReferentialAction.NONE) for action in actions)
            )
            for schema, name, columns, referenced, *actions in sql.rows(REFERENCES, table.sql)
        ]

    def read(self, column: Column, expression: str) -> str:
        if column.is_in_key and column.type == "pg_catalog.timestamptz":  # A global row lock must not depend on the session's time zone.
            return rf"regexp_replace(({expression} AT TIME ZONE 'UTC')::text, '(:[0-9.]+)( BC)?$', E'\\1+00\\2')"
        return f"{expression}::text"

    def decoded_row(self, table: Table, names: Sequence[str], values: Sequence[Any]) -> dict[str, Any]:
        return dict(zip(names, values))

    def evaluated(self, column: Column, expression: str) -> str:
        return self.read(column, f"CAST({expression} AS {column.type})")

    def value(self, sql: SqlExecutor, column: Column, image: Any) -> str:
        return f"CAST(CAST({sql.bind(image)} AS text) AS {column.type})"

    def is_among(self, sql: SqlExecutor, table: Table, name: str, expression: str, images: list[Any]) -> str:
        """Passes several images as one array, so that one plan serves any number of them. Only a list lets the planner skip partitions."""
        type = table.columns[name].type
        if len(images) == 1 or table.is_partitioned or not _USUAL_KEY.fullmatch(type):
            return super().is_among(sql, table, name, expression, images)
        return f"{expression} = ANY (ARRAY(SELECT CAST(unnest(CAST({sql.bind(images)} AS text[])) AS {type})))"

    def is_exactly(self, sql: SqlExecutor, column: Column, expression: str, image: Any) -> str:
        return f'{self.read(column, expression)} = CAST({sql.bind(image)} AS text) COLLATE "C"'

    def delete_one(self, table: Table, condition: str) -> str:
        return f"DELETE FROM {table.sql} WHERE (tableoid, ctid) = (SELECT tableoid, ctid FROM {table.sql} WHERE {condition} LIMIT 1)"

    def settings(self, sql: SqlExecutor, table: Table, custom: Iterable[str]) -> Settings:
        names = tuple(dict.fromkeys((*table.settings, *custom))) if table.triggered or table.has_row_security else ()
        return {name: value for name, value in self._current(sql, names).items() if value is not None}

    def _current(self, sql: SqlExecutor, names: tuple[str, ...]) -> dict[str, Any]:
        if not names:
            return {}
        [values] = sql.rows(f"SELECT {', '.join(f'current_setting({sql.bind(name)}, true)' for name in names)}")
        return dict(zip(names, values))

    @contextmanager
    def using(self, sql: SqlExecutor, settings: Settings) -> Iterator[None]:
        def apply(values: dict[str, Any]) -> None:
            if values:
                calls = (f"set_config({sql.bind(name)}, {sql.bind(value or '')}, true)" for name, value in values.items())
                sql.execute(f"SELECT {', '.join(calls)}")

        # The statement timeout is disabled, because an undo that timed out would time out again on every retry. JIT is disabled, because
        # compiling the undo's long conditions takes longer than evaluating them.
        settings = {**settings, "statement_timeout": "0", "jit": "off"}
        different = {name: value for name, value in self._current(sql, tuple(settings)).items() if value != settings[name]}
        apply({name: settings[name] for name in different})
        yield  # After an error, rolling back the transaction also restores the settings.
        apply(different)

    def count_writes(self, sql: SqlExecutor) -> Counter[Hashable]:
        return _counts(sql.rows(_with_counts(f"SELECT {TRACKS}")))

    def write_guard(self, limits: Counter[Hashable]) -> str:
        tables = [table for table in limits if isinstance(table, TableId)]
        if any(table.is_partitioned for table in tables):  # The limit applies to the sum of the partitions.
            return ""
        cases = " ".join([f"WHEN '{int(table)}' THEN {limits[table]}" for table in tables])
        return GUARD.format(f"CASE oid {cases} ELSE 0 END" if cases else "0")

    def excess_writes(self, message: str) -> str:
        found = _GUARD_ERROR.search(message)
        return f"rows of {found[1]}" if found else ""

    def defer_constraints(self, sql: SqlExecutor, *, deferred: bool) -> None:
        sql.execute(f"SET CONSTRAINTS ALL {'DEFERRED' if deferred else 'IMMEDIATE'}")

    def is_transient(self, error: Exception) -> bool:
        code = getattr(error, "sqlstate", None)
        return not isinstance(code, str) or code.startswith(TRANSIENT)
