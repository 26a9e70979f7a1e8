"""The SQL backend meets the contract on each database and driver, through PgBouncer, and with a binary log of statements."""

import asyncio

import pytest
from sqlalchemy import make_url

from tests.contracts.backends import BackendContract, name
from tests.support.databases import MariaDB, running
from tests.support.primitives.sql_backends import SqlWorld, on

__all__ = ["name"]


@on("postgresql-asyncpg", "mariadb-asyncmy")
class TestSql(BackendContract):
    @pytest.fixture
    def world(self, sql_world):
        return sql_world


class StatementLogging(MariaDB):
    def _command(self) -> list[str]:
        return [*super()._command(), "--log-bin=binary", "--binlog-format=STATEMENT"]


@pytest.mark.full
class TestStatementLogging(BackendContract):
    @pytest.fixture(scope="class")
    @staticmethod
    def url():
        with running(StatementLogging, "") as server:
            yield make_url(server.url(asyncio.run(server.new_database()), "asyncmy"))

    @pytest.fixture
    def world(self, entered, url):
        return SqlWorld(entered, url)
