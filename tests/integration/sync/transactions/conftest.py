"""An embedded coordinator and a bank in a database of each kind."""

from tests.support.databases import mariadb, mysql, postgresql
from tests.support.sync.bank import coordinator, store

__all__ = ["coordinator", "mariadb", "mysql", "postgresql", "store"]
