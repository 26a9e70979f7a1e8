"""An empty database of each kind for every test."""

from tests.support.databases import mariadb, postgresql
from tests.support.transactions.outbox.databases import closing, server_shop, shop

__all__ = ["closing", "mariadb", "postgresql", "server_shop", "shop"]
