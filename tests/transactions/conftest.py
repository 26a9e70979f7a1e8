"""One real cluster for all tests of transactions that need one, and its HTTP ports as curl uses them."""

from tests.cluster.cli.command import quorate
from tests.transactions.live_cluster import nodes, stock, world

__all__ = ["nodes", "quorate", "stock", "world"]
