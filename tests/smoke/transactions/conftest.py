"""A private PostgreSQL server, a shop in AT mode and a bank in XA mode."""

from tests.support.databases import postgresql
from tests.support.transactions.at.shop import shop
from tests.support.transactions.live_bank import bank

__all__ = ["bank", "postgresql", "shop"]
