"""Private servers, and a ledger on one of them."""

from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.transactions.sql.ledger import ledger

__all__ = ["ledger", "mariadb", "mysql", "mysql8", "postgresql"]
