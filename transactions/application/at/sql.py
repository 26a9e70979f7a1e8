"""Runs SQL text on the driver's cursor, independently of the driver's parameter style.

In the text that this package handles, every bound parameter is a *marker*, which is an identifier that contains the index of its value.
Fragments of a statement can therefore be repeated, omitted and reordered as plain strings. `SqlExecutor.execute` converts the markers back
to placeholders.
"""

import re
import secrets
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from quorate.errors import BadRequest

_PREFIX = f"quorate{secrets.token_hex(6)}_"
"""The prefix of markers. It is random, so that it does not occur in an application's string literals."""
MARKER = re.compile(rf"{_PREFIX}(\d+)")
CACHED_COUNT_MAX, CACHED_LENGTH_MAX = 1_000, 4_000
"""The limits of the cache of converted statements, which keep it below 10 MB."""
PACKET_BYTES_MIN = 1024
"""The smallest value of max_allowed_packet."""
PACKET_HEADER_BYTES = 8
"""The part of max_allowed_packet that is not available for the statement."""


def marker(index: int) -> str:
    """Returns the marker of the parameter with this index."""
    return f"{_PREFIX}{index}"


class Result(NamedTuple):
    """The complete result of one statement."""

    description: Sequence[Any] | None
    rows: list[tuple[Any, ...]]
    rowcount: int
    lastrowid: int | None = None

    def without_last(self, column_count: int) -> Result:
        """Returns the result that the statement would have had without the columns that AT mode appended to it."""
        description = list(self.description or ())[:-column_count]
        rows = [row[:-column_count] for row in self.rows] if description else []
        return Result(description or None, rows, len(self.rows), self.lastrowid)


class SqlExecutor:
    """Runs statements on one connection. It bypasses SQLAlchemy's events, so it raises the driver's errors unwrapped."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.values: list[Any] = []
        """The value of each parameter marker, by index. While one of the application's statements is running, its parameters come first in
        the list.
        """
        self.default_schema: str | None = None
        """The connection's current database on MariaDB, once it has been read."""
        self.has_packet_limit = connection.dialect.name in ("mariadb", "mysql")
        self._style = connection.dialect.paramstyle

    @property
    def is_mariadb(self) -> bool:
        return bool(getattr(self.connection.dialect, "is_mariadb", False))

    def bind(self, value: object) -> str:
        """Stores the value as a bound parameter, and returns the marker that represents it in SQL text."""
        self.values.append(value)
        return marker(len(self.values) - 1)

    def execute(self, text: str) -> Result:
        """Runs a statement. Raises BadRequest, without sending the statement, if it exceeds max_allowed_packet."""
        text, parameters = self._for_driver(text)
        if self.has_packet_limit:
            self.check_size("a statement that it needs", self._size(text, parameters))
        cursor: Any = self.connection.connection.cursor()
        try:
            cursor.execute(text, parameters)
            description = cursor.description
            if not description:
                return Result(None, [], cursor.rowcount, getattr(cursor, "lastrowid", None))
            rows = list(map(tuple, cursor.fetchall()))
            return Result(description, rows, len(rows))
        finally:
            cursor.close()

    def rows(self, text: str, *values: object) -> list[tuple[Any, ...]]:
        """Runs a query and returns its rows. If `values` are given, they are bound to the placeholders `{0}`, `{1}` and so on."""
        return self.execute(text.format(*map(self.bind, values)) if values else text).rows

    def check_size(self, what: str, size: int) -> None:
        """Raises BadRequest if a statement of `size` bytes exceeds the limit, because the server would close the connection."""
        if not self.has_packet_limit or (size := size + PACKET_HEADER_BYTES) <= PACKET_BYTES_MIN:
            return
        known = self.connection.info  # A connection keeps the limit with which it was opened.
        if "quorate_packet" not in known:
            [(known["quorate_packet"],)] = self.rows("SELECT @@max_allowed_packet LIMIT 1")
        if size > known["quorate_packet"]:
            raise BadRequest(
                f"the rows are too large for AT mode: {what} takes {size:,} bytes, but max_allowed_packet is "
                f'{known["quorate_packet"]:,}. Increase max_allowed_packet, change less data in one session, or use mode="xa"',
                max_allowed_packet=known["quorate_packet"],
            )

    def _size(self, text: str, parameters: Any) -> int:
        """Returns the size of a statement after a MySQL driver has replaced its placeholders with literals."""
        adapted: Any = self.connection.connection.dbapi_connection
        driver = adapted.driver_connection  # The pool's attribute of this name is None after `detach`.
        values = parameters.values() if isinstance(parameters, dict) else parameters
        return sum(len(each.encode(errors="replace")) for each in (text, *map(driver.escape, values)))

    def _for_driver(self, text: str) -> tuple[str, object]:
        text, indexes = (_cached_placeholders if len(text) <= CACHED_LENGTH_MAX else _placeholders)(text, self._style)
        if self._style in ("numeric_dollar", "qmark", "format"):
            return text, tuple(map(self.values.__getitem__, indexes))
        return text, {f"p{index}": self.values[index] for index in indexes}


def _placeholders(text: str, style: str) -> tuple[str, tuple[int, ...]]:
    """Returns the text with the driver's placeholders instead of markers, and the index of the value for each of its parameters."""
    indexes = tuple(map(int, MARKER.findall(text)))
    if style == "numeric_dollar":
        numbers = {index: number for number, index in enumerate(dict.fromkeys(indexes), 1)}
        return MARKER.sub(lambda found: f"${numbers[int(found[1])]}", text), tuple(numbers)
    if style == "qmark":
        return MARKER.sub("?", text), indexes
    return MARKER.sub("%s" if style == "format" else r"%(p\1)s", text.replace("%", "%%")), indexes


_cached_placeholders = lru_cache(CACHED_COUNT_MAX)(_placeholders)
