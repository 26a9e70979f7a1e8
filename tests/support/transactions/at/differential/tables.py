"""Generates random tables and their initial rows: keys, unique indexes, foreign keys, triggers and odd names."""

from dataclasses import dataclass, field
from random import Random

from tests.support.transactions.at.differential.cases import MYSQL_FAMILY
from tests.support.transactions.at.differential.column_types import AMOUNT, INTEGER, KEY_COUNT, ColumnType, data_types, key_types

ROW_COUNT = 6
ODD_NAMES = ["a:b", ":x", "100%", "a%sb", "Upper", "two words", 'say "hi"', "it's", "back`tick", "a.b", "why?", "order", "select", "größe"]
ODD_NAMES += ["名前", "$1", "semi;colon", "a--b", "(x)", "key"]
KEY_SHAPES = {"generated": 7, "integer": 4, "typed": 4, "composite": 2, "line": 2, "link": 2, "unique link": 2, "none": 2}
"""The kinds of key with their weights. A line's key is its parent's key and a number; a link's key is the keys of two parents."""


@dataclass(eq=False)
class Column:
    """A column whose name is quoted SQL."""

    name: str
    type: ColumnType
    is_nullable: bool = False
    has_default: bool = False


Row = dict[Column, object]


@dataclass(eq=False)
class ForeignKey:
    columns: list[Column]
    parent: Table
    referenced: list[Column]
    actions: str


@dataclass(eq=False)
class Table:
    name: str
    shape: str
    amount: Column
    """An integer with a CHECK constraint, which expressions use."""
    key: list[Column] = field(default_factory=list)
    unique: Column | None = None
    data: list[Column] = field(default_factory=list)
    foreign_keys: list[ForeignKey] = field(default_factory=list)
    generator: str = ""
    """The clause that generates the key."""
    computed: str = ""
    """STORED or VIRTUAL, if the table has a generated column."""
    stamp: str = ""
    """What an update sets by itself: `trigger` and `on update` set a time, and `revision` counts."""
    side_effect: str = ""
    """The trigger that writes to another table: `audit` or `counter`."""
    is_partitioned: bool = False
    is_without_rowid: bool = False
    rows: list[Row] = field(default_factory=list)
    """The initial rows, followed by those that generated statements try to insert."""

    @property
    def columns(self) -> list[Column]:
        """The columns that statements may write."""
        references = [column for foreign_key in self.foreign_keys for column in foreign_key.columns]
        return list(dict.fromkeys([*self.key, *references, self.amount, *filter(None, [self.unique]), *self.data]))

    def new_row(self, random: Random) -> Row:
        """Returns a row whose key and unique value are unused, unless the key consists of references."""
        index = len(self.rows) % KEY_COUNT
        row = {column: random_value(random, column) for column in self.columns}
        row |= {column: column.type.values[index] for column in self.key}
        if self.shape == "composite":
            row[self.key[0]] = self.key[0].type.values[index % 2]
        if self.unique and row[self.unique] is not None:
            row[self.unique] = self.unique.type.values[index]
        for foreign_key in self.foreign_keys:
            is_null = foreign_key.columns[0].is_nullable and random.random() < 0.2
            parent = random.choice(foreign_key.parent.rows[-8:] or [row])
            row |= {column: None if is_null else parent[target] for column, target in zip(foreign_key.columns, foreign_key.referenced)}
        return row


def random_value(random: Random, column: Column) -> object:
    return None if column.is_nullable and random.random() < 0.2 else random.choice(column.type.values)


def quote(kind: str, name: str) -> str:
    mark = "`" if kind in MYSQL_FAMILY else '"'
    return mark + name.replace(mark, mark * 2) + mark


class _Names:
    """Hands out names that are distinct within a table or a schema."""

    def __init__(self, kind: str, random: Random, odd_share: float) -> None:
        self._kind, self._random, self._odd_share = kind, random, odd_share
        self._odd = random.sample(ODD_NAMES, len(ODD_NAMES))

    def __call__(self, plain: str) -> str:
        return quote(self._kind, self._odd.pop()) if self._odd and self._random.random() < self._odd_share else plain


def generate_tables(kind: str, random: Random) -> list[Table]:
    """Returns tables in an order in which each parent precedes its children."""
    odd_share = random.choice([0, 0, 0.2, 0.6])
    names = _Names(kind, random, odd_share)
    tables: list[Table] = []
    for index in range(random.randint(1, 4)):
        name = ('"Sales".' if kind == "postgresql" and random.random() < 0.1 else "") + names(f"t{index}")
        parents = [table for table in tables if table.key and table.shape != "unique link"]
        table = _table(kind, random, name, parents, _Names(kind, random, odd_share))
        for _ in range(ROW_COUNT):
            row = table.new_row(random)
            if not table.key or all(any(row[column] != other[column] for column in table.key) for other in table.rows):
                table.rows.append(row)
        if not table.key:
            table.rows.append(table.rows[0] | ({table.unique: table.unique.type.values[ROW_COUNT]} if table.unique else {}))
        tables.append(table)
    return tables


def _table(kind: str, random: Random, name: str, parents: list[Table], names: _Names) -> Table:
    shapes = {shape: weight for shape, weight in KEY_SHAPES.items() if parents or shape not in ("line", "link", "unique link")}
    shape = random.choices(list(shapes), list(shapes.values()))[0]
    table = Table(name, shape, Column(names("amount"), AMOUNT, has_default=True))

    def refer_to(parent: Table, *, is_key: bool = False) -> list[Column]:
        is_nullable = not is_key and (parent is table or random.random() < 0.7)
        by_unique = parent is not table and parent.unique and not parent.unique.is_nullable and random.random() < 0.3
        referenced = [parent.unique] if by_unique else parent.key
        prefix = f"ref{len(table.foreign_keys)}"
        columns = [Column(names(f"{prefix}_{index}"), target.type, is_nullable) for index, target in enumerate(referenced)]
        actions = ["CASCADE"] * 4 + ["RESTRICT", "NO ACTION"] + ["SET NULL"] * 3 * is_nullable
        actions += ["SET DEFAULT"] * (is_nullable and kind not in MYSQL_FAMILY)
        clause = f"ON DELETE {random.choice(actions)} ON UPDATE {random.choice(actions)}"
        table.foreign_keys.append(ForeignKey(columns, parent, referenced, clause))
        return columns

    if shape in ("generated", "integer"):
        table.key = [Column(names("id"), INTEGER)]
    elif shape == "typed":
        table.key = [Column(names("id"), random.choice(key_types(kind)))]
    elif shape == "composite":
        table.key = [Column(names("tenant"), INTEGER), Column(names("id"), random.choice(key_types(kind)))]
    elif shape == "line":
        table.key = [*refer_to(parents[-1], is_key=True), Column(names("line"), INTEGER)]
    elif shape != "none":
        table.key = refer_to(parents[-1], is_key=True) + refer_to(random.choice(parents), is_key=True)
    if shape == "generated":
        postgresql = ["serial", "GENERATED BY DEFAULT AS IDENTITY", "GENERATED ALWAYS AS IDENTITY"]
        table.generator = random.choice({"postgresql": postgresql, "sqlite": ["rowid", "AUTOINCREMENT"]}.get(kind, ["AUTO_INCREMENT"]))
    if parents and not table.foreign_keys and random.random() < 0.8:
        refer_to(parents[-1])
    if len(parents) > 1 and random.random() < 0.2:
        refer_to(random.choice(parents))
    if shape in ("generated", "integer", "typed") and random.random() < 0.2:
        refer_to(table)

    table.is_partitioned = kind == "postgresql" and shape in ("integer", "composite") and random.random() < 0.35
    table.is_without_rowid = kind == "sqlite" and shape in ("typed", "composite", "link") and random.random() < 0.3
    if not table.is_partitioned and "link" not in shape and random.random() < (0.5 if table.key else 0.2):
        table.unique = Column(names("code"), random.choice([INTEGER, random.choice(key_types(kind))]), random.random() < 0.4)
    for index in range(random.randint(0, 1) if "link" in shape else random.randint(1, 4)):
        column_type = random.choice(data_types(kind))
        has_default = random.random() < 0.3 and (kind != "mysql" or column_type.sql not in ("text", "blob", "json"))
        table.data.append(Column(names(f"c{index}"), column_type, random.random() < 0.7, has_default))
    if random.random() < 0.2:
        table.computed = "STORED" if kind == "postgresql" else random.choice(["STORED", "VIRTUAL"])
    if table.key and random.random() < 0.3:
        table.stamp = random.choice(["trigger", "trigger", "revision"] + ["on update"] * 3 * (kind in MYSQL_FAMILY))
    if random.random() < 0.05:
        table.side_effect = random.choice(["audit", "counter"])
    return table
