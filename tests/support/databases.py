"""One private database server of each kind for a whole run of the tests, shared by its workers. A test that stops a server starts one for
itself."""

import os
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pymysql
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.testkit.databases import servers
from quorate.testkit.databases.servers import KINDS, MariaDB, PostgreSQL, Server

__all__ = ["KINDS", "MariaDB", "MySQL", "PostgreSQL", "Server", "mariadb", "mysql", "mysql8", "postgresql", "running"]


class MySQL(MariaDB):
    """MySQL 9 from conda-forge, which .ci/full installs. Only the full suite uses it."""

    kind = "mysql"
    version = 9
    binary = "mysqld"
    system_user = ""  # It is installed in the home directory, which other users may be unable to enter.

    @classmethod
    def prefix(cls) -> Path:
        return Path(f"~/.cache/quorate/mysql-{cls.version}").expanduser()

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which(name, path=cls.prefix() / "bin")

    def _mysqld(self) -> list[str]:
        user = ["--user=root"] if os.getuid() == 0 else []
        small = ["--innodb-buffer-pool-size=64M", "--innodb-redo-log-capacity=16M"]
        return [str(self.program(self.binary)), "--no-defaults", *user, *self._folders(), *small, "--secure-file-priv=NULL"]

    def _create(self) -> list[str]:
        return [*self._mysqld(), "--initialize-insecure"]

    def _command(self) -> list[str]:
        options = [option for option in super()._command()[2:] if option not in self._folders()]
        return [*self._mysqld(), *options, "--mysqlx=OFF", f"--sync-binlog={int(self.is_synced)}"]

    def _is_ready(self) -> bool:
        try:
            self.log_in("admin")
        except pymysql.OperationalError:
            return False
        return True

    def log_in(self, user: str) -> None:
        """Fills the cache of caching_sha2_password. Until then, a test's plain asyncmy engine cannot log in without TLS."""
        pymysql.connect(host="127.0.0.1", port=self.port, user=user, password="secret").close()

    def url(self, database: str, driver: str, user: str | None = None) -> str:
        return super().url(database, driver, user).replace("mariadb+", "mysql+", 1)


class MySQL8(MySQL):
    version = 8


DRIVERS = [
    pytest.param(f"{kind}-{driver}", marks=[pytest.mark.full] if index else [])
    for kind, server in KINDS.items()
    for index, driver in enumerate(server.drivers)
]
"""Each server with each of its drivers, as test parameters. The gate runs only the first driver of a server."""

WITH_MYSQL = [*KINDS, *(pytest.param(name, marks=pytest.mark.full) for name in ("mysql", "mysql8"))]
"""The fixture name of each server, as test parameters. The gate leaves MySQL out."""
DRIVERS_WITH_MYSQL = [*DRIVERS, *(pytest.param(name, marks=pytest.mark.full) for name in ("mysql-asyncmy", "mysql8-aiomysql"))]

RUN = os.environ.get("PYTEST_XDIST_TESTRUNUID") or uuid.uuid4().hex
MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 16 << 30
"""Several times the size of the databases that the gate creates."""


def folder_for(config: pytest.Config) -> Path | None:
    """Keeps the gate's hundreds of databases in memory if there is plenty of it, because deleting them from a disk is slow."""
    fits = not config.getoption("--all", True) and MEMORY.is_dir() and shutil.disk_usage(MEMORY).total >= MEMORY_BYTES_MIN
    return MEMORY if fits else None


@contextmanager
def running(kind: type[Server], name: str, inside: Path | None = None, *, is_synced: bool = False) -> Iterator[Server]:
    """See servers.running; the test is skipped where the server is not installed."""
    if kind.program(kind.binary) is None:
        install = f"apt-get install {kind.package}"
        if issubclass(kind, MySQL):
            install = f"micromamba create -p {kind.prefix()} -c conda-forge mysql-server={kind.version}"
        pytest.skip(f"{kind.binary} is not installed: {install}")
    with servers.running(kind, name, inside=inside, is_synced=is_synced) as server:
        yield server


@pytest.fixture(scope="session")
def postgresql(pytestconfig: pytest.Config) -> Iterator[Server]:
    with running(PostgreSQL, RUN, folder_for(pytestconfig)) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb(pytestconfig: pytest.Config) -> Iterator[Server]:
    with running(MariaDB, RUN, folder_for(pytestconfig)) as server:
        yield server


@pytest.fixture(scope="session")
def mysql() -> Iterator[Server]:
    """MySQL 9, or MySQL 8 if MYSQL_VERSION=8 is set."""
    kind = MySQL8 if os.environ.get("MYSQL_VERSION") == "8" else MySQL
    with running(kind, f"{kind.version}-{RUN}") as server:
        yield server


@pytest.fixture(scope="session")
def mysql8() -> Iterator[Server]:
    with running(MySQL8, f"8-{RUN}") as server:
        yield server


async def as_administrator(server: Server, *statements: str, database: str = "") -> list[tuple[Any, ...]]:
    """Runs each statement verbatim in its own transaction, and returns the rows of the last one."""
    engine = create_async_engine(server.url(database, server.drivers[0]), isolation_level="AUTOCOMMIT")
    rows: list[tuple[Any, ...]] = []
    try:
        async with engine.connect() as connection:
            for statement in statements:
                result = await connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
                rows = [tuple(row) for row in result] if result.returns_rows else []
    finally:
        await engine.dispose()
    return rows


async def new_user(server: Server, *grants: str, database: str = "") -> str:
    """Creates an ordinary user for `server.url(database, driver, user)`. A grant looks like "SELECT, UPDATE ON account"."""
    user = f"u{uuid.uuid4().hex[:12]}"
    create = f"CREATE USER {user}" if server.kind == "postgresql" else f"CREATE USER {user} IDENTIFIED BY 'secret'"
    await as_administrator(server, create, *(f"GRANT {grant} TO {user}" for grant in grants), database=database)
    if isinstance(server, MySQL):
        server.log_in(user)
    return user
