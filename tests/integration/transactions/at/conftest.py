"""A shop in a database of its own, on each kind of server, and a Coordinator whose log is in a folder."""

from tests.support.databases import mariadb, mysql, postgresql
from tests.support.transactions.at.shop import shop

__all__ = ["mariadb", "mysql", "postgresql", "shop"]
