"""SQL databases as resource managers: XA on PostgreSQL and MariaDB, and local transactions that take effect once on these and SQLite."""

try:
    import sqlalchemy  # noqa: F401
except ModuleNotFoundError:
    raise ModuleNotFoundError('databases in transactions need SQLAlchemy and a driver: pip install "quorate[transactions]"') from None
