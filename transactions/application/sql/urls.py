"""Finds the dialect for the scheme of a database URL. quorate/sql_engines.py creates the engines."""

from collections.abc import Mapping

from quorate.sql_engines import check_supported
from quorate.transactions.application.sql.dialect import Dialect
from quorate.transactions.application.sql.mariadb import MariaDB
from quorate.transactions.application.sql.postgresql import PostgreSQL
from quorate.transactions.application.sql.sqlite import SQLite

MARIADB = MariaDB()
DIALECTS: Mapping[str, Dialect] = {"postgresql": PostgreSQL(), "mariadb": MARIADB, "mysql": MARIADB, "sqlite": SQLite()}
"""The supported dialects, by SQLAlchemy's backend name."""


def supported(backend: str, driver: str) -> Dialect:
    """Returns the dialect for an engine. Raises BadRequest if the database or the driver is not supported."""
    check_supported(backend, driver)
    return DIALECTS[backend]
