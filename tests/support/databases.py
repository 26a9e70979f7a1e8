"""One private database server of each kind for a whole run of the tests, shared by its workers. A test that stops a server starts one for
itself."""

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from quorate.transactions.databases import servers
from quorate.transactions.databases.servers import KINDS, MariaDB, PostgreSQL, Server

__all__ = ["KINDS", "MariaDB", "PostgreSQL", "Server", "mariadb", "postgresql", "running"]

DRIVERS = [
    pytest.param(f"{kind}-{driver}", marks=[pytest.mark.full] if index else [])
    for kind, server in KINDS.items()
    for index, driver in enumerate(server.drivers)
]
"""Each server with each of its drivers, as test parameters. The gate runs only the first driver of a server."""

RUN = os.environ.get("PYTEST_XDIST_TESTRUNUID") or uuid.uuid4().hex


@contextmanager
def running(kind: type[Server], name: str) -> Iterator[Server]:
    """See servers.running; the test is skipped where the server is not installed."""
    if kind.program(kind.binary) is None:
        pytest.skip(f"{kind.binary} is not installed: apt-get install {kind.package}")
    with servers.running(kind, name) as server:
        yield server


@pytest.fixture(scope="session")
def postgresql() -> Iterator[Server]:
    with running(PostgreSQL, RUN) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb() -> Iterator[Server]:
    with running(MariaDB, RUN) as server:
        yield server
