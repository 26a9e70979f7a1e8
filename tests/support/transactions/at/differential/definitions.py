"""Renders generated tables as the scripts that create, fill and drop them."""

from collections.abc import Iterable
from random import Random

from tests.support.transactions.at.differential.cases import FIRST_GENERATED_KEY, MYSQL_FAMILY, Dumped, Schema
from tests.support.transactions.at.differential.column_types import literal
from tests.support.transactions.at.differential.tables import Column, Table

LONG_AGO = "'2001-02-03 04:05:06'"


def listed(columns: Iterable[Column], prefix: str = "") -> str:
    return ", ".join(prefix + column.name for column in columns)


def schema_of(kind: str, random: Random, tables: list[Table]) -> Schema:
    """Must be called before statements are generated, because those add to the rows of the tables."""
    create, restart, dumped = [], [], []
    names = [table.name for table in tables]
    load = [f"TRUNCATE {', '.join(names)}"] if kind == "postgresql" else [f"DELETE FROM {name}" for name in names]
    for index, table in enumerate(tables):
        create += _create_table(kind, table, index) + _triggers(kind, random, table, index)
        load.append(_insert_rows(kind, table))
        dumped.append(_dumped(table))
        if table.generator == "AUTOINCREMENT":
            load.append(f"UPDATE sqlite_sequence SET seq = {FIRST_GENERATED_KEY} WHERE name = {_string(_unquoted(table.name))}")
        elif table.generator == "AUTO_INCREMENT":
            restart.append(f"ALTER TABLE {table.name} AUTO_INCREMENT = {FIRST_GENERATED_KEY}")
        elif table.generator and kind == "postgresql":
            column = _string(_unquoted(table.key[0].name))
            restart.append(f"SELECT setval(pg_get_serial_sequence({_string(table.name)}, {column}), {FIRST_GENERATED_KEY})")
    if any(table.side_effect for table in tables):
        create[:0] = ["CREATE TABLE audit (event varchar(10), amount integer)", "CREATE TABLE counter (id integer PRIMARY KEY, n integer)"]
        load += ["DELETE FROM audit", "DELETE FROM counter", "INSERT INTO counter VALUES (1, 0)"]
        dumped += [Dumped("audit", ["event", "amount"]), Dumped("counter", ["id", "n"], ["id"], derived=["n"])]
    drop = [f"DROP TABLE IF EXISTS {table.name}" for table in reversed(dumped)]
    return Schema(create, drop, load, restart, dumped, [query for table in tables for query in _orphans(table)])


def _string(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def _unquoted(name: str) -> str:
    return name.removeprefix('"').removesuffix('"').replace('""', '"')


def _stamp_columns(table: Table) -> list[str]:
    return [] if not table.stamp else ["revision"] if table.stamp == "revision" else ["updated_at"]


def _dumped(table: Table) -> Dumped:
    derived = _stamp_columns(table) + ["doubled"] * bool(table.computed)
    return Dumped(
        table.name,
        [column.name for column in table.columns] + derived,
        key=[column.name for column in table.key or [table.unique] if column],
        set_by_trigger=[] if table.stamp == "on update" else _stamp_columns(table),
        derived=derived,
        floats=[column.name for column in table.data if column.type.sql == "float"],
    )


def _create_table(kind: str, table: Table, index: int) -> list[str]:
    parts = []
    for column in table.columns:
        definition = column.type.sql + (" NULL" if column.is_nullable else " NOT NULL")
        if column.has_default:
            definition += f" DEFAULT {literal(kind, column.type, column.type.values[-1])}"
        if table.generator and column in table.key:
            special = {"serial": "serial", "rowid": "integer PRIMARY KEY", "AUTOINCREMENT": "integer PRIMARY KEY AUTOINCREMENT"}
            definition = special.get(table.generator, f"{definition} {table.generator}")
        parts.append(f"{column.name} {definition}")
    if table.stamp == "revision":
        parts.append("revision integer NOT NULL DEFAULT 0")
    elif table.stamp:
        automatic = " ON UPDATE CURRENT_TIMESTAMP" * (table.stamp == "on update")
        parts.append(f"updated_at timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP{automatic}")
    if table.computed:
        parts.append(f"doubled integer GENERATED ALWAYS AS ({table.amount.name} * 2) {table.computed}")
    if table.key and not (kind == "sqlite" and table.generator):
        parts.append(f"{'UNIQUE' if table.shape == 'unique link' else 'PRIMARY KEY'} ({listed(table.key)})")
    if table.unique:
        parts.append(f"CONSTRAINT unique{index} UNIQUE ({table.unique.name})")
    parts.append(f"CONSTRAINT check{index} CHECK ({table.amount.name} >= 0)")
    for number, key in enumerate(table.foreign_keys):
        target = f"{key.parent.name} ({listed(key.referenced)})"
        parts.append(f"CONSTRAINT foreign{index}_{number} FOREIGN KEY ({listed(key.columns)}) REFERENCES {target} {key.actions}")
    create = f"CREATE TABLE {table.name} (\n  " + ",\n  ".join(parts) + "\n)"
    if table.is_partitioned:
        return [
            f"{create} PARTITION BY RANGE ({table.key[0].name})",
            f"CREATE TABLE low{index} PARTITION OF {table.name} FOR VALUES FROM (MINVALUE) TO ({4 if table.shape == 'integer' else 2})",
            f"CREATE TABLE high{index} PARTITION OF {table.name} DEFAULT",
        ]
    return [create + " WITHOUT ROWID" * table.is_without_rowid + " CHARACTER SET utf8mb4" * (kind in MYSQL_FAMILY)]


def trigger(kind: str, name: str, when: str, table: str, body: str) -> list[str]:
    """Returns the statements that create a row trigger. `when` is, for example, BEFORE UPDATE."""
    head = f"CREATE TRIGGER {name} {when} ON {table} FOR EACH ROW"
    if kind != "postgresql":
        return [f"{head} BEGIN {body}; END"]
    function = f"CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $body$ BEGIN {body}; RETURN NEW; END $body$"
    return [function, f"{head} EXECUTE FUNCTION {name}()"]


def stamp_trigger(kind: str, name: str, table: str, key: list[str], column: str, value: str) -> list[str]:
    """Returns the statements that create the usual trigger that sets a column of each updated row."""
    if kind == "sqlite":
        same_row = " AND ".join(f"{part} = NEW.{part}" for part in key)
        return trigger(kind, name, "AFTER UPDATE", table, f"UPDATE {table} SET {column} = {value} WHERE {same_row}")
    return trigger(kind, name, "BEFORE UPDATE", table, f"{'SET ' * (kind in MYSQL_FAMILY)}NEW.{column} = {value}")


def _triggers(kind: str, random: Random, table: Table, index: int) -> list[str]:
    statements = []
    target = f"low{index}" if table.is_partitioned and random.random() < 0.5 else table.name
    if table.stamp in ("trigger", "revision"):
        value = "OLD.revision + 1" if table.stamp == "revision" else "CURRENT_TIMESTAMP"
        statements += stamp_trigger(kind, f"stamp{index}", target, [column.name for column in table.key], *_stamp_columns(table), value)
    for event in random.sample(["INSERT", "UPDATE", "DELETE"], random.randint(1, 3)) if table.side_effect else []:
        audit = f"INSERT INTO audit VALUES ('{event}', {'OLD' if event == 'DELETE' else 'NEW'}.{table.amount.name})"
        body = audit if table.side_effect == "audit" else f"UPDATE counter SET n = n {'-' if event == 'DELETE' else '+'} 1"
        statements += trigger(kind, f"after_{event.lower()}{index}", f"AFTER {event}", target, body)
    return statements


def _insert_rows(kind: str, table: Table) -> str:
    stamp = {"updated_at": LONG_AGO} if "updated_at" in _stamp_columns(table) else {}
    names = ", ".join([listed(table.columns), *stamp])
    rows = [", ".join([*(literal(kind, column.type, row[column]) for column in table.columns), *stamp.values()]) for row in table.rows]
    overriding = " OVERRIDING SYSTEM VALUE" * ("ALWAYS" in table.generator)
    return f"INSERT INTO {table.name} ({names}){overriding} VALUES\n  (" + "),\n  (".join(rows) + ")"


def _orphans(table: Table) -> Iterable[str]:
    for key in table.foreign_keys:
        present = " AND ".join(f"c.{column.name} IS NOT NULL" for column in key.columns)
        joined = " AND ".join(f"p.{target.name} = c.{column.name}" for column, target in zip(key.columns, key.referenced))
        yield f"SELECT 1 FROM {table.name} c WHERE {present} AND NOT EXISTS (SELECT 1 FROM {key.parent.name} p WHERE {joined})"
