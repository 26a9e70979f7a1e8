"""Generates the case of a seed: random statements on random tables.

The effect of a statement depends neither on the query plan nor on the values of generated keys, so that two databases that run it agree.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from tests.support.transactions.at.differential.cases import MYSQL_FAMILY, Case, Guard, Sql, Step
from tests.support.transactions.at.differential.column_types import INTEGER, literal
from tests.support.transactions.at.differential.definitions import listed, schema_of
from tests.support.transactions.at.differential.tables import Column, ForeignKey, Row, Table, generate_tables, random_value

_BIND = "\0"
"""Stands for the colon of a parameter until all other colons have been escaped."""
FIRST_BATCH_SEED = 10_000
"""From this seed on, every second case consists mostly of long batches. Lower seeds keep the cases with which they have found faults."""


def generate_case(kind: str, seed: int) -> Case:
    random = Random(seed)
    tables = generate_tables(kind, random)
    schema = schema_of(kind, random, tables)
    writer = _Writer(kind, random, tables, seed)
    guards = [Guard.NONE] * 6 + [Guard.SAVEPOINT] * 2 + [Guard.DISCARD] + [Guard.CATCH] * 4 * (kind != "postgresql")
    steps = [Step(writer.statement(), random.choice(guards), random.random() < 0.25) for _ in range(random.randint(2, 8))]
    return Case(f"seed {seed}", schema, steps, [writer.outsider() for _ in range(6)])


class _Writer:
    """Writes one statement at a time. Each form returns its SQL, or None if it does not apply to the table or the database."""

    def __init__(self, kind: str, random: Random, tables: list[Table], seed: int) -> None:
        self.kind, self.random, self.tables, self.seed = kind, random, tables, seed
        self.is_mysql = kind in MYSQL_FAMILY
        self.touched: list[tuple[Table, Row]] = []
        """The rows that statements have named, at which the outsider aims."""
        self._begin()

    def statement(self) -> Sql:
        forms = {
            self.insert: 14, self.insert_many: 4, self.insert_select: 4, self.insert_defaults: 1, self.upsert: 10,
            self.update: 18, self.update_many: 3, self.update_limited: 3, self.update_reference: 4, self.update_unique: 6,
            self.update_key: 1, self.update_joined: 6, self.delete: 12, self.delete_many: 2, self.delete_limited: 2,
            self.delete_joined: 4, self.with_query: 4, self.writing_query: 1, self.select: 6, self.failing: 3,
        }  # fmt: skip
        if self.seed >= FIRST_BATCH_SEED and self.seed % 2 == 0:
            forms |= {self.insert_batch: 50, self.update_batch: 90, self.shift_batch: 30, self.delete_batch: 50}
        while True:
            form = self.random.choices(list(forms), list(forms.values()))[0]
            if statement := self._finish(form, self.random.choice(self.tables)):
                return statement

    def outsider(self) -> Sql:
        """Returns a statement that is likely to collide with the undo of the statements so far."""
        while True:
            table, row = self.random.choice(self.touched or [(self.tables[0], self.tables[0].rows[0])])
            if statement := self._finish(self.collision, table, row):
                return replace(statement, has_lastrowid=False)

    def _begin(self) -> None:
        self.parameters: dict[str, object] = {}
        self.many: list[dict[str, object]] = []
        self.bound_share = self.random.choice([0, 0.5, 1, 1])
        self.has_lastrowid = False

    def _finish(self, form: Callable[..., str | None], *arguments: object) -> Sql | None:
        self._begin()
        if (sql := form(*arguments)) is None:
            return None
        if self.kind == "postgresql":
            # The drivers cache prepared statements by their text, and the next seed has other tables with the same names.
            sql += f" /* seed {self.seed} */"
        return Sql(sql.replace(":", "\\:").replace(_BIND, ":"), self.many or self.parameters, self.has_lastrowid)

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def some(self, columns: list[Column]) -> list[Column]:
        return self.random.sample(columns, self.random.randint(1, min(3, len(columns))))

    def value(self, column: Column, value: object) -> str:
        if not self.chance(self.bound_share):
            return literal(self.kind, column.type, value)
        name = f"p{len(self.parameters)}"
        self.parameters[name] = value
        return f"CAST(CAST({_BIND}{name} AS text) AS {column.type.sql})" if column.type.is_cast else _BIND + name

    def repeated(self, write: Callable[[], str], count: int = 0) -> str:
        """Makes an executemany of a function that writes the same SQL with other values at each call."""
        self.bound_share = 1
        for _ in range(count or self.random.randint(2, 3)):
            self.parameters = {}
            sql = write()
            self.many.append(self.parameters)
        return sql

    def known_row(self, table: Table) -> Row:
        again = [row for other, row in self.touched if other is table]
        row = self.random.choice(again if again and self.chance(0.4) else table.rows)
        self.touched.append((table, row))
        return row

    def new_row(self, table: Table) -> Row:
        row = table.new_row(self.random)
        table.rows.append(row)
        self.touched.append((table, row))
        return row

    def is_row(self, table: Table, row: Row, prefix: str = "") -> str:
        terms = []
        for column in table.key or [table.amount]:
            value = row[column].upper() if column.type.ignores_case and self.chance(0.3) else row[column]
            terms.append(f"{prefix}{column.name} = {self.value(column, value)}")
        return " AND ".join(terms)

    def condition(self, table: Table, prefix: str = "") -> str:
        amount = prefix + table.amount.name
        match self.random.randrange(9):
            case 0:
                return f"{amount} {self.random.choice(['<', '>=', '<>'])} {self.value(table.amount, self.known_row(table)[table.amount])}"
            case 1:
                column = (table.key or [table.amount])[-1]
                return f"{prefix}{column.name} IN ({', '.join(self.value(column, self.known_row(table)[column]) for _ in range(3))})"
            case 2:
                return f"{prefix}{self.random.choice(table.columns).name} IS {self.random.choice(['NULL', 'NOT NULL'])}"
            case 3 if keys := [key for key in table.foreign_keys if key.parent is not table]:
                key = self.random.choice(keys)
                parents = f"SELECT {listed(key.referenced, 's.')} FROM {key.parent.name} s WHERE {self.condition(key.parent, 's.')}"
                return f"({listed(key.columns, prefix)}) IN ({parents})"
            case 4:
                return f"({self.is_row(table, self.known_row(table), prefix)} OR {amount} % 2 = 1)"
        return self.is_row(table, self.known_row(table), prefix)

    def where(self, table: Table, prefix: str = "") -> str:
        return "" if self.chance(0.08) else f" WHERE {self.condition(table, prefix)}"

    def assignments(self, table: Table, target: str = "", source: str = "") -> str:
        parts = []
        for column in self.some([table.amount, *table.data]):
            if column is table.amount and self.chance(0.8):
                old = source + column.name
                options = [f"{old} + 3", f"{old} * 2", f"CASE WHEN {old} > 5 THEN {old} - 5 ELSE 7 END", f"abs({old} - 10)", old]
                value = self.random.choice(options) if self.chance(0.6) else f"{old} + {self.value(column, self.random.randint(-1, 9))}"
            elif column.has_default and self.kind != "sqlite" and self.chance(0.15):
                value = "DEFAULT"
            else:
                value = self.value(column, random_value(self.random, column))
            parts.append(f"{target}{column.name} = {value}")
        return ", ".join(parts)

    def returning(self, table: Table, verb: str) -> str:
        if self.kind == "mysql" or (self.kind, verb) == ("mariadb", "UPDATE") or self.chance(0.7):
            return ""
        self.has_lastrowid = False
        return " RETURNING " + self.random.choice(["*", listed(self.some(table.columns)), f"{table.amount.name} + 1 AS more"])

    def inserted_columns(self, table: Table, *, with_key: bool = False) -> list[Column]:
        omitted = [column for column in (table.amount, *table.data) if (column.has_default or column.is_nullable) and self.chance(0.3)]
        if table.generator and not with_key and self.chance(0.7):
            omitted += table.key
        columns = [column for column in table.columns if column not in omitted] or [table.amount]
        return self.random.sample(columns, len(columns)) if self.chance(0.3) else columns

    def into(self, table: Table, columns: list[Column]) -> str:
        overriding = " OVERRIDING SYSTEM VALUE" * ("ALWAYS" in table.generator and table.key[0] in columns)
        return f"INTO {table.name} ({listed(columns)}){overriding}"

    def values(self, columns: list[Column], rows: list[Row]) -> str:
        return "VALUES " + ", ".join(f"({', '.join(self.value(column, row[column]) for column in columns)})" for row in rows)

    def join(self, table: Table) -> tuple[ForeignKey, str] | None:
        """Picks a foreign key of the table, and returns it with the condition that joins the child `c` to the parent `p`."""
        if not (keys := [key for key in table.foreign_keys if key.parent is not table]):
            return None
        key = self.random.choice(keys)
        return key, " AND ".join(f"c.{column.name} = p.{target.name}" for column, target in zip(key.columns, key.referenced))

    def insert(self, table: Table) -> str:
        columns = self.inserted_columns(table)
        rows = [self.new_row(table) for _ in range(self.random.choice([1, 1, 2, 3]))]
        self.has_lastrowid = self.kind != "postgresql" and not table.is_without_rowid
        if self.is_mysql and len(rows) == 1 and self.chance(0.1):
            return f"INSERT INTO {table.name} SET " + ", ".join(f"{each.name} = {self.value(each, rows[0][each])}" for each in columns)
        return f"INSERT {self.into(table, columns)} {self.values(columns, rows)}{self.returning(table, 'INSERT')}"

    def insert_many(self, table: Table) -> str:
        columns = self.inserted_columns(table)
        return self.repeated(lambda: f"INSERT {self.into(table, columns)} {self.values(columns, [self.new_row(table)])}")

    def insert_defaults(self, table: Table) -> str | None:
        if not all(column.is_nullable or column.has_default or (table.generator and column in table.key) for column in table.columns):
            return None
        self.has_lastrowid = self.kind != "postgresql"
        return f"INSERT INTO {table.name} {'() VALUES ()' if self.is_mysql else 'DEFAULT VALUES'}{self.returning(table, 'INSERT')}"

    def insert_select(self, table: Table) -> str | None:
        """Copies rows of the table, with a generated or shifted key."""
        shifted = [] if table.generator else table.key[-1:]
        if table.unique and not table.unique.is_nullable:
            shifted = [*shifted, table.unique]
        if "link" in table.shape or any(column.type is not INTEGER for column in shifted):
            return None
        columns = [column for column in table.columns if column in shifted or column is not table.unique]
        columns = [column for column in columns if not (table.generator and column in table.key)]
        selected = ", ".join(column.name + f" + {self.random.randrange(100, 900)}" * (column in shifted) for column in columns)
        order = f" ORDER BY {listed(table.key)}" if table.key else ""
        query = f"SELECT {selected} FROM {table.name} WHERE {self.condition(table)}{order}"
        return f"INSERT {self.into(table, columns)} {query}{self.returning(table, 'INSERT')}"

    def upsert(self, table: Table) -> str | None:
        if not (targets := [target for target in (table.key, [table.unique] if table.unique else []) if target]):
            return None
        target = self.random.choice(targets)
        columns = self.inserted_columns(table, with_key=target is table.key)

        def rows(count: int) -> str:
            taken = [{column: row[column] for column in target} for row in self.random.sample(table.rows, min(count, len(table.rows)))]
            return self.values(columns, [self.new_row(table) | (each if self.chance(0.6) else {}) for each in taken])

        verb, clause = self.conflict_clause(table, target, columns)
        # The MySQL drivers do not unescape a percent sign after the VALUES of an executemany.
        if self.chance(0.2) and "%" not in clause:
            return self.repeated(lambda: f"{verb} {self.into(table, columns)} {rows(1)}{clause}")
        self.has_lastrowid = self.is_mysql
        return f"{verb} {self.into(table, columns)} {rows(self.random.choice([1, 1, 2, 3]))}{clause}{self.returning(table, 'INSERT')}"

    def conflict_clause(self, table: Table, target: list[Column], columns: list[Column]) -> tuple[str, str]:
        if self.kind != "postgresql" and self.chance(0.3):
            verbs = ["INSERT IGNORE", "REPLACE"] if self.is_mysql else ["INSERT OR IGNORE", "INSERT OR REPLACE", "REPLACE"]
            return self.random.choice(verbs), ""
        if not self.is_mysql and self.chance(0.25):
            return "INSERT", self.random.choice([" ON CONFLICT DO NOTHING", f" ON CONFLICT ({listed(target)}) DO NOTHING"])
        has_alias = self.kind == "mysql" and self.chance(0.5)
        proposed = "fresh.{}" if has_alias else "VALUES({})" if self.is_mysql else "excluded.{}"
        amount = table.amount.name
        parts = [f"{amount} = {table.name}.{amount} + {proposed.format(amount) if table.amount in columns else 1}"]
        parts += [f"{column.name} = {proposed.format(column.name)}" for column in table.data if column in columns]
        changes = ", ".join(self.random.sample(parts, self.random.randint(1, len(parts))))
        if self.is_mysql:
            return "INSERT", f"{' AS fresh' * has_alias} ON DUPLICATE KEY UPDATE {changes}"
        return "INSERT", f" ON CONFLICT ({listed(target)}) DO UPDATE SET {changes}" + f" WHERE {table.name}.{amount} < 20" * self.chance(
            0.25
        )

    def update(self, table: Table) -> str:
        if self.chance(0.15):
            return f"UPDATE {table.name} AS x SET {self.assignments(table, source='x.')}{self.where(table, 'x.')}"
        if self.chance(0.15) and (joined := self.join(table)):
            key, on = joined
            count = f"(SELECT count(*) FROM {table.name} c WHERE {on})"
            return f"UPDATE {key.parent.name} AS p SET {key.parent.amount.name} = {count}{self.where(key.parent, 'p.')}"
        return f"UPDATE {table.name} SET {self.assignments(table)}{self.where(table)}{self.returning(table, 'UPDATE')}"

    def update_many(self, table: Table) -> str:
        column = self.random.choice([table.amount, *table.data])

        def write() -> str:
            value = self.value(column, random_value(self.random, column))
            return f"UPDATE {table.name} SET {column.name} = {value} WHERE {self.is_row(table, self.known_row(table))}"

        return self.repeated(write)

    def batch_rows(self, table: Table) -> list[Row]:
        """Returns the rows of a long batch in any order. Some are repeated, and some do not exist."""
        rows = self.random.sample(table.rows, min(len(table.rows), self.random.randint(3, 10)))
        while len(rows) < 8:
            extra = self.random.choice(rows) if self.chance(0.5) else table.new_row(self.random)
            rows.insert(self.random.randint(0, len(rows)) if self.chance(0.3) else len(rows), extra)
        self.touched += [(table, row) for row in rows]
        return rows

    def for_each_row(self, table: Table, rows: list[Row], head: Callable[[Row], str], prefix: str = "") -> str:
        """Makes an executemany that names each row by its key, and sometimes by a version too, as an ORM does."""
        waiting, amount, is_versioned = iter(rows), table.amount, self.chance(0.25)

        def write() -> str:
            text = f"{head(row := next(waiting))} WHERE {self.is_row(table, row, prefix)}"
            return f"{text} AND {prefix}{amount.name} = {self.value(amount, row[amount])}" if is_versioned else text

        return self.repeated(write, len(rows))

    def insert_batch(self, table: Table) -> str:
        columns, duplicate_share = self.inserted_columns(table), self.random.choice([0, 0, 0.2])
        clause = " ON CONFLICT DO NOTHING" * (not self.is_mysql and self.chance(0.3))
        constants = {table.amount: "3"} if self.chance(0.3) else {}

        def write() -> str:
            row = self.known_row(table) if self.chance(duplicate_share) else self.new_row(table)
            values = ", ".join(constants.get(column) or self.value(column, row[column]) for column in columns)
            return f"INSERT {self.into(table, columns)} VALUES ({values}){clause}"

        return self.repeated(write, self.random.randint(3, 8))

    def update_batch(self, table: Table) -> str:
        columns = self.some([column for column in table.columns if column not in table.key])
        alias = "x" * self.chance(0.2)

        def value(column: Column, row: Row) -> str:
            if column is table.amount:  # A negative result fails in the middle of the batch.
                return f"{column.name} + {self.value(column, self.random.randint(-2, 9))}"
            return self.value(column, row[column])

        def head(_: Row) -> str:
            row = self.new_row(table) if table.unique in columns else table.new_row(self.random)
            return f"UPDATE {table.name}{alias and ' AS x'} SET " + ", ".join(f"{each.name} = {value(each, row)}" for each in columns)

        return self.for_each_row(table, self.batch_rows(table), head, alias and "x.")

    def shift_batch(self, table: Table) -> str | None:
        """Gives each row the unique value of the previous one, which can be undone only in the opposite order."""
        if not (column := table.unique):
            return None
        rows = self.batch_rows(table)
        values = iter([row[column] for row in (self.new_row(table), *rows)])
        return self.for_each_row(table, rows, lambda _: f"UPDATE {table.name} SET {column.name} = {self.value(column, next(values))}")

    def delete_batch(self, table: Table) -> str:
        return self.for_each_row(table, self.batch_rows(table), lambda _: f"DELETE FROM {table.name}")

    def first_rows(self, table: Table) -> str:
        order = f"ORDER BY {table.amount.name}{self.random.choice(['', ' DESC'])}, {listed(table.key)} LIMIT {self.random.randint(1, 3)}"
        if self.is_mysql:
            return f"{self.where(table)} {order}"
        lock = " FOR UPDATE SKIP LOCKED" * (self.kind == "postgresql" and self.chance(0.5))
        return f" WHERE ({listed(table.key)}) IN (SELECT {listed(table.key)} FROM {table.name}{self.where(table)} {order}{lock})"

    def update_limited(self, table: Table) -> str | None:
        return f"UPDATE {table.name} SET {self.assignments(table)}{self.first_rows(table)}" if table.key else None

    def update_reference(self, table: Table) -> str | None:
        if not (keys := [key for key in table.foreign_keys if key.columns[0] not in table.key]):
            return None
        key = self.random.choice(keys)
        parent = self.known_row(key.parent)
        changes = ", ".join(f"{column.name} = {self.value(column, parent[target])}" for column, target in zip(key.columns, key.referenced))
        return f"UPDATE {table.name} SET {changes}{self.where(table)}"

    def update_unique(self, table: Table) -> str | None:
        """Shifts or swaps unique values, so that the undo has to find an order that the index accepts."""
        if not (column := table.unique):
            return None
        name, update = column.name, f"UPDATE {table.name} SET {column.name} ="
        if column.type is INTEGER and self.chance(0.5):
            if self.is_mysql:
                return update + self.random.choice([f" {name} + 1 ORDER BY {name} DESC", f" {name} - 1 ORDER BY {name}"])
            return f"{update} {name} {self.random.choice(['- 1', '+ 100'])}"
        first, second, spare = self.known_row(table)[column], self.known_row(table)[column], self.new_row(table)[column]
        moves = [(first, spare), (second, first), (spare, second)][: self.random.randint(1, 3)]
        self.many = [{"old": old, "new": new} for old, new in moves]
        return f"{update} {_BIND}new WHERE {name} = {_BIND}old"

    def update_key(self, table: Table) -> str | None:
        if not table.key or "ALWAYS" in table.generator:
            return None
        column, old = table.key[-1], self.known_row(table)
        return f"UPDATE {table.name} SET {column.name} = {self.value(column, self.new_row(table)[column])} WHERE {self.is_row(table, old)}"

    def update_joined(self, table: Table) -> str | None:
        if not (joined := self.join(table)):
            return None
        key, on = joined
        parent, amount = key.parent, table.amount.name
        condition = self.condition(parent, "p.")
        from_parent = f"{amount} = c.{amount} + p.{parent.amount.name}"
        if self.is_mysql:
            both = f"c.{amount} = c.{amount} + 1, p.{parent.amount.name} = 77"
            changes = self.random.choice([f"c.{from_parent}", f"c.{from_parent}", f"p.{parent.amount.name} = 78", both])
            if self.chance(0.3):
                return f"UPDATE {table.name} c, {parent.name} p SET {changes} WHERE {on} AND {condition}"
            return f"UPDATE {table.name} c JOIN {parent.name} p ON {on} SET {changes} WHERE {condition}"
        if self.chance(0.3):
            return f"UPDATE {parent.name} AS p SET {self.assignments(parent, source='p.')} FROM {table.name} c WHERE {on} AND {condition}"
        returning = f" RETURNING c.{amount}, p.{parent.amount.name}" * (self.kind == "postgresql" and self.chance(0.3))
        return f"UPDATE {table.name} AS c SET {from_parent} FROM {parent.name} p WHERE {on} AND {condition}{returning}"

    def delete(self, table: Table) -> str:
        return f"DELETE FROM {table.name}{self.where(table)}{self.returning(table, 'DELETE')}"

    def delete_many(self, table: Table) -> str:
        return self.repeated(lambda: f"DELETE FROM {table.name} WHERE {self.is_row(table, self.known_row(table))}")

    def delete_limited(self, table: Table) -> str | None:
        return f"DELETE FROM {table.name}{self.first_rows(table)}" if table.key else None

    def delete_joined(self, table: Table) -> str | None:
        if not (joined := self.join(table)):
            return None
        key, on = joined
        parent, condition = key.parent.name, self.condition(key.parent, "p.")
        if self.kind == "sqlite":
            return f"DELETE FROM {table.name} AS c WHERE EXISTS (SELECT 1 FROM {parent} p WHERE {on} AND {condition})"
        if self.kind == "postgresql":
            target, other = self.random.sample([f"{table.name} c", f"{parent} p"], 2)
            return f"DELETE FROM {target} USING {other} WHERE {on} AND {condition}"
        return self.random.choice(
            [
                f"DELETE c FROM {table.name} c JOIN {parent} p ON {on} WHERE {condition}",
                f"DELETE FROM c USING {table.name} c, {parent} p WHERE {on} AND {condition}",
                f"DELETE p FROM {parent} p LEFT JOIN {table.name} c ON {on} WHERE c.{table.amount.name} IS NULL AND {condition}",
            ]
        )

    def with_query(self, table: Table) -> str | None:
        if self.kind == "mariadb" or not table.key:
            return None
        chosen = f"WITH chosen AS (SELECT {listed(table.key)} FROM {table.name} WHERE {self.condition(table)})"
        write = f"UPDATE {table.name} SET {self.assignments(table)}" if self.chance(0.6) else f"DELETE FROM {table.name}"
        return f"{chosen} {write} WHERE ({listed(table.key)}) IN (SELECT * FROM chosen)"

    def writing_query(self, table: Table) -> str | None:
        if self.kind != "postgresql":
            return None
        write = f"UPDATE {table.name} SET {self.assignments(table)}" if self.chance(0.6) else f"DELETE FROM {table.name}"
        return f"WITH written AS ({write}{self.where(table)} RETURNING {table.amount.name}) SELECT count(*) FROM written"

    def select(self, table: Table) -> str:
        locks = ["", " FOR UPDATE", " FOR UPDATE", " FOR UPDATE NOWAIT", " FOR UPDATE SKIP LOCKED"]
        locks += [" LOCK IN SHARE MODE"] if self.is_mysql else [" FOR SHARE", " FOR NO KEY UPDATE"]
        lock = "" if self.kind == "sqlite" else self.random.choice(locks)
        if self.chance(0.3) and (joined := self.join(table)):
            key, on = joined
            selected = f"{listed(self.some(table.columns), 'c.')}, p.{key.parent.amount.name} AS other"
            return f"SELECT {selected} FROM {table.name} c JOIN {key.parent.name} p ON {on}{self.where(table, 'c.')}{lock}"
        limit = f" ORDER BY {listed(table.key)} LIMIT 2" * bool(table.key and self.chance(0.3))
        return f"SELECT {self.random.choice(['*', listed(self.some(table.columns))])} FROM {table.name}{self.where(table)}{limit}{lock}"

    def failing(self, table: Table) -> str:
        """Writes a statement that usually violates a constraint, after it has changed some rows."""
        if self.chance(0.5):
            return f"UPDATE {table.name} SET {table.amount.name} = {table.amount.name} - 6"
        return f"INSERT {self.into(table, table.columns)} {self.values(table.columns, [table.new_row(self.random), table.rows[0]])}"

    def collision(self, table: Table, row: Row) -> str | None:
        def insert(into: Table, values: Row) -> str:
            return f"INSERT {self.into(into, into.columns)} {self.values(into.columns, [into.new_row(self.random) | values])}"

        children = [(child, key) for child in self.tables for key in child.foreign_keys if key.parent is table]
        match self.random.choice(["update", "update", "child", "child", "unique", "key", "delete", "delete parent"]):
            case "update" if table.key:
                return f"UPDATE {table.name} SET {self.assignments(table)} WHERE {self.is_row(table, row)}"
            case "child" if children:
                child, key = self.random.choice(children)
                return insert(child, {column: row[target] for column, target in zip(key.columns, key.referenced)})
            case "unique" if table.unique:
                return insert(table, {table.unique: row[table.unique]})
            case "key":
                return insert(table, {column: row[column] for column in table.key})
            case "delete" if table.key:
                return f"DELETE FROM {table.name} WHERE {self.is_row(table, row)}"
            case "delete parent" if table.foreign_keys:
                key = self.random.choice(table.foreign_keys)
                terms = [f"{target.name} = {self.value(target, row[column])}" for column, target in zip(key.columns, key.referenced)]
                return f"DELETE FROM {key.parent.name} WHERE {' AND '.join(terms)}"
        return None
