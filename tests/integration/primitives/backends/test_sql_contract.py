"""The SQL backend meets the contract on each database and driver, and through PgBouncer."""

import pytest

from tests.contracts.backends import BackendContract, name
from tests.support.primitives.sql_backends import kinds

__all__ = ["name"]


@pytest.mark.parametrize("sql_server", kinds("postgresql-psycopg", "mariadb-asyncmy"), indirect=True)
class TestSql(BackendContract):
    @pytest.fixture
    def world(self, sql_world):
        return sql_world
