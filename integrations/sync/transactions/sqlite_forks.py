"""Keeps the background loop out of SQLite while the process forks.

SQLite tracks a process's file locks in memory. If the process forked while a relay or a cleanup held a lock, the child would consider the
database locked forever. Source: "How To Corrupt An SQLite Database File", section "Carrying an open database connection across a fork()".
"""

from weakref import WeakSet

from sqlalchemy import Engine, QueuePool

from quorate.forks import after_fork
from quorate.sync.bridge.forking import busy_checks

_engines: WeakSet[Engine] = WeakSet()


def pause_during_forks(engine: Engine) -> None:
    """Makes every fork wait for a moment at which none of the engine's connections is in use. Only the loop may use the engine."""
    _engines.add(engine)


def _is_in_use() -> bool:
    return any(isinstance(engine.pool, QueuePool) and engine.pool.checkedout() for engine in _engines)


busy_checks.append(_is_in_use)
after_fork(_engines.clear)
