"""Reads the corpus of ordinary statements: three files of SQL, and the functions that use SQLAlchemy.

A file has one statement on each line. An indented statement continues the transaction of the line above. `-- databases: ...` names the
databases for the lines that follow. `${1}` is a bound parameter with that Python value, and `${@2024-01-31 10:00}` is a bound timestamp.
Double quotes around a name become backticks for MariaDB and MySQL.
"""

import ast
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from tests.support.transactions.at.differential.cases import MYSQL_FAMILY, Case, Sql, Step
from tests.support.transactions.at.differential.corpus import models, orm, schemas


def corpus(kind: str) -> list[Case]:
    """Returns the cases for one kind of database, grouped by schema."""
    cases = []
    for name, schema in ("sakila", schemas.sakila(kind)), ("django", schemas.django(kind)), ("pgbench", schemas.pgbench(kind)):
        cases += [Case(" ".join(map(str, steps)), schema, steps) for steps in _transactions(kind, Path(__file__).with_name(f"{name}.sql"))]
    schema = models.schema(kind)
    return cases + [Case(str(step), schema, [step]) for step in orm.steps(kind)]


def _transactions(kind: str, path: Path) -> Iterator[list[Step]]:
    applies = False
    for block in re.split(r"\n(?! )", path.read_text()):
        if block.startswith("-- databases:"):
            applies = bool({kind, "all"} & set(block.split()))
        elif applies and block and not block.startswith("--"):
            yield [Step(_statement(kind, line.strip().removesuffix(";"))) for line in block.splitlines()]


def _statement(kind: str, sql: str) -> Sql:
    parameters: dict[str, object] = {}

    def bind(match: re.Match[str]) -> str:
        name, source = f"p{len(parameters)}", match[1]
        if source.startswith("@"):
            parameters[name] = source[1:] if kind == "sqlite" else datetime.fromisoformat(source[1:])
        else:
            parameters[name] = ast.literal_eval(source)
        return f":{name}"

    sql = re.sub(r"\$\{(.*?)\}", bind, sql)
    if kind in MYSQL_FAMILY:
        sql = re.sub(r"""('[^']*')|\"""", lambda match: match[1] or "`", sql)
    is_upsert_on_sqlite = kind == "sqlite" and "ON CONFLICT" in sql  # After an update its lastrowid is that of an earlier insert.
    return Sql(sql, parameters, sql.startswith("INSERT") and kind != "postgresql" and "RETURNING" not in sql and not is_upsert_on_sqlite)
