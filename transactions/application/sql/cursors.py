"""A DBAPI cursor (PEP 249) whose rows can be read without a connection."""

from collections import deque
from collections.abc import Iterable
from typing import Any

from quorate.transactions.application.sql.sqlalchemy_internals import SoftClosing


class BufferedCursor(SoftClosing):
    """A cursor over rows that are already in memory. An attempt to read beyond them raises `error`, if the rows are incomplete."""

    arraysize = 1
    server_side = False
    rowcount = -1
    lastrowid: int | None = None

    def __init__(self, rows: Iterable[tuple[Any, ...]] = (), description: object = None, error: Exception | None = None) -> None:
        self.rows = deque(rows)
        self.description = description
        self.error = error

    def fetchone(self) -> tuple[Any, ...] | None:
        return next(iter(self.fetchmany(1)), None)

    def fetchmany(self, size: int | None = None) -> list[tuple[Any, ...]]:
        size = size or self.arraysize
        if self.error is not None and size > len(self.rows):
            raise self.error
        return [self.rows.popleft() for _ in range(min(size, len(self.rows)))]

    def fetchall(self) -> list[tuple[Any, ...]]:
        if self.error is not None:
            raise self.error
        found = list(self.rows)
        self.rows.clear()
        return found

    def close(self) -> None:
        self.rows.clear()
