"""SQL lock backends on a new database, with connections that a test can cut."""

import asyncio
import re
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import aiosqlite
import pytest
from sqlalchemy import URL, NullPool, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import SqlBackend
from quorate.sql_engines import WITHOUT_PREPARED_STATEMENTS
from tests.support.databases import Server
from tests.support.primitives.backends import RelayedWorld
from tests.support.relay import readable

KINDS = (
    *("postgresql-psycopg", "postgresql-asyncpg", "pgbouncer-psycopg", "pgbouncer-asyncpg"),
    *("mariadb-asyncmy", "mariadb-aiomysql", "mysql-asyncmy", "mysql8-aiomysql", "sqlite"),
)

_databases: dict[Server, str] = {}


class Administered:
    url: URL

    async def execute(self, *statements: str) -> list[tuple]:
        """Runs statements as the administrator, and returns the rows of the last one."""
        engine = create_async_engine(self.url, isolation_level="AUTOCOMMIT", poolclass=NullPool, connect_args=self.connect_args)
        async with engine.connect() as connection:
            results = [await connection.exec_driver_sql(each, execution_options={"no_parameters": True}) for each in statements]
        return [tuple(row) for row in results[-1]] if results[-1].returns_rows else []

    @property
    def connect_args(self) -> dict:
        return dict(WITHOUT_PREPARED_STATEMENTS.get(self.url.get_driver_name(), {}))

    async def row_count(self) -> int:
        return (await self.execute("SELECT COUNT(*) FROM quorate_locks"))[0][0]


class SqlWorld(RelayedWorld, Administered):
    def __init__(self, entered: AsyncExitStack, url: URL) -> None:
        super().__init__(entered)
        self.url = url

    async def backend(self, **options: object) -> SqlBackend:
        [through] = await self.relay(self.url.port)
        backend = await self.entered.enter_async_context(SqlBackend(readable(self.url).set(port=through.port), **options))
        self.relays[backend] = [through]
        return backend


class SqliteWorld(Administered):
    """A backend that is cut off cannot open the file."""

    def __init__(self, entered: AsyncExitStack, folder: Path) -> None:
        self.entered, self.path = entered, folder / "locks.db"
        self.url = make_url(f"sqlite+aiosqlite:///{self.path}")
        self._is_reachable: dict[SqlBackend, asyncio.Event] = {}

    async def backend(self, **options: object) -> SqlBackend:
        async def connect():
            await self._is_reachable[backend].wait()
            return await aiosqlite.connect(self.path)

        backend = await self.entered.enter_async_context(SqlBackend(create_async_engine(self.url, async_creator=connect), **options))
        self._is_reachable[backend] = asyncio.Event()
        self._is_reachable[backend].set()
        return backend

    @contextmanager
    def cut_off(self, backend: SqlBackend) -> Iterator[None]:
        self._is_reachable[backend].clear()
        try:
            yield
        finally:
            self._is_reachable[backend].set()


def on(*in_gate: str, only: str = "") -> pytest.MarkDecorator:
    """Runs a test on every server and driver that matches the pattern `only`. Only those that are named run in the gate."""
    kinds = [pytest.param(each, marks=[] if each in in_gate else [pytest.mark.full]) for each in KINDS if re.search(only, each)]
    return pytest.mark.parametrize("sql_server", kinds, indirect=True)


def sampled(*in_full_suite: str, without: str = "") -> list:
    """Returns every server with every driver, as parameters for `sql_server`. Those that are not named are `exhaustive`."""
    return [pytest.param(each, marks=[] if each in in_full_suite else [pytest.mark.exhaustive]) for each in KINDS if each != without]


@pytest.fixture
def sql_server(request: pytest.FixtureRequest) -> tuple[Server | None, str, int]:
    """Returns the server that the parameter names, the driver, and the port to connect to."""
    kind, _, driver = request.param.partition("-")
    if kind == "sqlite":
        return None, "", 0
    return request.getfixturevalue("postgresql" if kind == "pgbouncer" else kind), driver, request.getfixturevalue(kind).port


@pytest.fixture
def sql_url(sql_server: tuple[Server | None, str, int], tmp_path: Path) -> str:
    """The URL of the shared database, for tests that have no event loop or run other processes."""
    server, driver, port = sql_server
    if server is None:
        return f"sqlite:///{tmp_path}/locks.db"
    if server not in _databases:
        _databases[server] = asyncio.run(server.new_database())
    return make_url(server.url(_databases[server], driver)).set(port=port).render_as_string(hide_password=False)


@pytest.fixture
async def sql_world(sql_server: tuple[Server | None, str, int], tmp_path: Path, entered: AsyncExitStack) -> SqlWorld | SqliteWorld:
    """A world on a database that other tests share, because creating one takes longer than most tests."""
    server, driver, port = sql_server
    if server is None:
        return SqliteWorld(entered, tmp_path)
    if server not in _databases:
        _databases[server] = await server.new_database()
    return SqlWorld(entered, make_url(server.url(_databases[server], driver)).set(port=port))


@pytest.fixture
async def new_sql_world(sql_server: tuple[Server | None, str, int], tmp_path: Path, entered: AsyncExitStack) -> SqlWorld | SqliteWorld:
    """A world on an empty database."""
    server, driver, port = sql_server
    if server is None:
        return SqliteWorld(entered, tmp_path)
    return SqlWorld(entered, make_url(server.url(await server.new_database(), driver)).set(port=port))
