"""Reports whether a session waits for a lock in the database of a test."""

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine

WAITING = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
    # InnoDB does not refresh its own tables of lock waits while they are polled, so this finds a running statement that takes locks.
    "mariadb": "SELECT 1 FROM information_schema.processlist WHERE db = database() AND id <> connection_id() "
    "AND info RLIKE '^(INSERT|UPDATE)|FOR UPDATE$'",
}
WAITING["mysql"] = WAITING["mariadb"]


async def has_lock_wait(engine: AsyncEngine) -> bool:
    """`engine` is the one through which the waiting session works."""
    if engine.dialect.name == "sqlite":  # It does not list waiters, and every transaction begins by taking the one lock.
        return engine.pool.checkedout() > 0
    async with engine.connect() as connection:
        return bool(await connection.scalar(text(WAITING[engine.dialect.name])))
