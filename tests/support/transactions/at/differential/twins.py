"""Two databases with the same contents: the subject, which is written in AT mode, and its twin, which runs plain transactions."""

import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from sqlalchemy import event, inspect
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, create_async_engine

from quorate.transactions import Coordinator
from tests.support.databases import Server
from tests.support.transactions.at.differential.cases import MYSQL_FAMILY, Schema
from tests.support.transactions.at.differential.column_types import POSTGRESQL_TYPES
from tests.support.transactions.at.differential.dumps import Dump

_ADMINISTRATION = {
    "sqlite": ["PRAGMA synchronous = OFF"],
    "postgresql": [*POSTGRESQL_TYPES, "SET session_replication_role = replica"],
    "mariadb": ["SET foreign_key_checks = 0"],
    "mysql": ["SET foreign_key_checks = 0"],
}
"""Prepares the connection that creates and fills tables, on which foreign keys are not enforced."""


def _engine(url: str, *, is_plain: bool) -> AsyncEngine:
    engine = create_async_engine(url)
    if engine.dialect.name == "sqlite":

        @event.listens_for(engine.sync_engine, "connect")
        def configure(connection, _) -> None:
            cursor = connection.cursor()
            cursor.execute("PRAGMA foreign_keys = ON")
            cursor.execute("PRAGMA synchronous = OFF")

        if is_plain:  # The driver begins no transaction before SAVEPOINT or WITH.
            event.listen(engine.sync_engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    return engine


class Side:
    """One of the two databases, as programs without a coordinator see it."""

    def __init__(self, kind: str, url: str, plain: AsyncEngine, administrator: AsyncConnection) -> None:
        self.kind, self.url, self.plain, self.administrator = kind, url, plain, administrator

    async def execute(self, *statements: str) -> list[tuple[object, ...]]:
        """Runs the statements verbatim, and returns the rows of all of them."""
        rows = []
        for statement in statements:
            result = await self.administrator.exec_driver_sql(statement, execution_options={"no_parameters": True})
            rows += map(tuple, result) if result.returns_rows else []
        return rows

    async def dump(self, schema: Schema) -> Dump:
        dump = {}
        for table in schema.tables:
            cast = "::text" if self.kind == "postgresql" else ""
            columns = [f"{name} + 0e0" if self.kind in MYSQL_FAMILY and name in table.floats else name + cast for name in table.columns]
            rows = await self.execute(f"SELECT {', '.join(columns)} FROM {table.name}")
            dump[table.name] = [dict(zip(table.columns, map(repr, row))) for row in rows]
        return dump


@asynccontextmanager
async def _side(kind: str, url: str) -> AsyncIterator[Side]:
    uncached = {"asyncpg": {"prepared_statement_cache_size": 0}, "psycopg": {"prepare_threshold": None}}
    arguments = next((value for driver, value in uncached.items() if f"+{driver}:" in url), {})
    engine, plain = create_async_engine(url, isolation_level="AUTOCOMMIT", connect_args=arguments), _engine(url, is_plain=True)
    try:
        async with engine.connect() as connection:
            side = Side(kind, url, plain, connection)
            await side.execute(*_ADMINISTRATION[kind])
            yield side
    finally:
        await engine.dispose()
        await plain.dispose()


class Twins:
    """Keeps one coordinator and its connections across schemas, so that AT mode also has to notice that tables were replaced."""

    def __init__(self, subject: Side, twin: Side, folder: Path) -> None:
        self.kind, self.subject, self.twin = subject.kind, subject, twin
        self.sequences_differ = False
        """True after a statement that may have consumed generated keys in only one of the databases."""
        self._folders = (folder / f"log{index}" for index in itertools.count())
        self._running = AsyncExitStack()
        self._schema: Schema | None = None

    async def start_coordinator(self) -> None:
        """Starts a coordinator with an empty log. After a `mixed` outcome the previous one keeps its rows locked."""
        await self.stop_coordinator()
        tables = await self.subject.administrator.run_sync(lambda connection: inspect(connection).get_table_names())
        await self.subject.execute(*(f"DROP TABLE {name}" for name in tables if name.startswith("quorate_")))
        engine = _engine(self.subject.url, is_plain=False)
        self._running.push_async_callback(engine.dispose)
        self.coordinator = Coordinator(data=next(self._folders), service="shop")
        self.database = self.coordinator.database("subject", engine, mode="at")
        await self._running.enter_async_context(self.coordinator)

    async def stop_coordinator(self) -> None:
        await self._running.aclose()

    async def reset(self, schema: Schema) -> None:
        """Gives both databases the schema, its initial rows and equal sequences."""
        script = []
        if schema is not self._schema:
            script = (self._schema.drop if self._schema else []) + schema.create
            self._schema, self.sequences_differ = schema, True
        script += ["BEGIN", *schema.load, "COMMIT", *(schema.restart if self.sequences_differ else [])]
        for side in self.subject, self.twin:
            await side.execute(*script)
        self.sequences_differ = False


@asynccontextmanager
async def open_twins(folder: Path, server: Server | None = None, driver: str = "") -> AsyncIterator[Twins]:
    """Opens two new databases on the server, or two SQLite files in the folder if there is no server."""
    async with AsyncExitStack() as stack:
        sides = []
        for name in "subject", "twin":
            url = server.url(await server.new_database(), driver or server.drivers[0]) if server else f"sqlite+aiosqlite:///{folder}/{name}"
            sides.append(await stack.enter_async_context(_side(server.kind if server else "sqlite", url)))
        twins = Twins(*sides, folder)
        stack.push_async_callback(twins.stop_coordinator)
        await twins.start_coordinator()
        yield twins


@pytest.fixture
async def twins(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Twins]:
    """Takes an indirect parameter such as `sqlite`, `mariadb` or `postgresql-psycopg`."""
    kind, _, driver = request.param.partition("-")
    async with open_twins(tmp_path, None if kind == "sqlite" else request.getfixturevalue(kind), driver) as opened:
        yield opened
