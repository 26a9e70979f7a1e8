"""A real cluster for each test of transactions that needs one, and its HTTP ports as curl uses them."""

from tests.full.transactions.live_cluster import nodes, stock, world
from tests.support.cli.command import quorate

__all__ = ["nodes", "quorate", "stock", "world"]
