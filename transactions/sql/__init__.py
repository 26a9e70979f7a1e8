"""SQL databases as resource managers: XA on PostgreSQL and MariaDB, and idempotent local transactions on these and on SQLite."""

try:
    import sqlalchemy  # noqa: F401
except ModuleNotFoundError:
    raise ModuleNotFoundError(
        'databases in transactions require SQLAlchemy and a driver; install Quorate with the "transactions" extra: run pip '
        "install '.[transactions]' in its source directory"
    ) from None
