"""SQL databases as resource managers.

XA is supported on PostgreSQL and MariaDB. Idempotent local transactions are supported on PostgreSQL, MariaDB and SQLite.
"""

try:
    import sqlalchemy  # noqa: F401
except ModuleNotFoundError:
    raise ModuleNotFoundError(
        'using a database in a transaction requires SQLAlchemy and a driver; install Quorate with the "transactions" extra: run pip '
        "install '.[transactions]' in its source directory"
    ) from None
