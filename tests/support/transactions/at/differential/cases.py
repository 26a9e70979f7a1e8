"""The input of the differential test of AT mode: a schema with its rows, and the steps of a transaction."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

MYSQL_FAMILY = ("mariadb", "mysql")
FIRST_GENERATED_KEY = 7_700_000
"""Sequences start here, far from every other number, so that the oracle can recognize a generated key."""


@dataclass(frozen=True)
class Dumped:
    """How the oracle reads one table. Names are quoted SQL."""

    name: str
    columns: list[str]
    key: list[str] = field(default_factory=list)
    set_by_trigger: list[str] = field(default_factory=list)
    """Columns that may differ after a rollback."""
    derived: list[str] = field(default_factory=list)
    """Columns that change with others, and so belong neither to the transaction nor to an outsider."""
    floats: list[str] = field(default_factory=list)
    """Single-precision columns, of which MariaDB and MySQL print only six digits."""


@dataclass(frozen=True)
class Schema:
    """Scripts that run with foreign keys off, and the tables that they create."""

    create: list[str]
    drop: list[str]
    load: list[str]
    """Replaces all rows with the initial ones."""
    restart: list[str]
    """Resets the sequences after `load`."""
    tables: list[Dumped]
    orphans: list[str] = field(default_factory=list)
    """Queries for rows that violate a foreign key."""


class Guard(Enum):
    """What the application does around a step."""

    NONE = "an error ends the transaction"
    CATCH = "errors are caught without a savepoint"
    SAVEPOINT = "in a savepoint, errors are caught"
    DISCARD = "in a savepoint that is rolled back"


@dataclass(frozen=True)
class Sql:
    """One call of `session.execute(text(...))`. A list of parameters makes it an executemany."""

    sql: str
    parameters: dict[str, Any] | list[dict[str, Any]] = field(default_factory=dict)
    has_lastrowid: bool = False

    async def __call__(self, session: AsyncSession) -> object:
        result = await session.execute(text(self.sql), self.parameters)
        seen = {"rowcount": result.rowcount, "lastrowid": result.lastrowid if self.has_lastrowid and result.rowcount else None}
        if result.returns_rows:
            seen |= {"columns": list(result.keys()), "rows": [tuple(row) for row in result]}
        return seen

    def __str__(self) -> str:
        return self.sql.replace("\\:", ":") + (f"  -- {self.parameters}" if self.parameters else "")


@dataclass(frozen=True)
class Step:
    """A statement, or a function that uses the session and returns what it saw."""

    run: Callable[[AsyncSession], Awaitable[object]]
    guard: Guard = Guard.NONE
    starts_session: bool = False

    def __str__(self) -> str:
        return getattr(self.run, "__name__", None) or str(self.run)


@dataclass(frozen=True)
class Case:
    """One transaction on one schema. `outsider` lists statements that a plain transaction tries before the rollback."""

    name: str
    schema: Schema
    steps: list[Step]
    outsider: list[Sql] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [f"{statement};" for statement in self.schema.create + self.schema.load]
        for index, step in enumerate(self.steps):
            lines.append(f"-- step {index}: {'new session, ' * step.starts_session}{step.guard.value}\n{step}")
        return "\n".join(lines)
