"""The servers and worlds of the SQL backend's tests."""

from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.pgbouncer import pgbouncer
from tests.support.primitives.backends import entered
from tests.support.primitives.sql_backends import new_sql_world, sql_server, sql_world

__all__ = ["entered", "mariadb", "mysql", "mysql8", "new_sql_world", "pgbouncer", "postgresql", "sql_server", "sql_world"]
