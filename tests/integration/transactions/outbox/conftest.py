"""An empty database of each kind for every test."""

from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.transactions.outbox.databases import closing, server_shop, shop

__all__ = ["closing", "mariadb", "mysql", "mysql8", "postgresql", "server_shop", "shop"]
