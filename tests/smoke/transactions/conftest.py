"""Private database servers, and a shop in AT mode."""

from tests.support.databases import mariadb, postgresql
from tests.support.transactions.automatic.shop import shop

__all__ = ["mariadb", "postgresql", "shop"]
