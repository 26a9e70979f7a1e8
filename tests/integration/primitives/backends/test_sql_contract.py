"""The SQL backend meets the contract on each database and driver, and through PgBouncer."""

import pytest

from tests.contracts.backends import BackendContract, name
from tests.support.primitives.sql_backends import on

__all__ = ["name"]


@on("postgresql-asyncpg", "mariadb-asyncmy")
class TestSql(BackendContract):
    @pytest.fixture
    def world(self, sql_world):
        return sql_world
