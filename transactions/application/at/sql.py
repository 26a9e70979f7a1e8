"""Runs SQL text on the driver's cursor, independently of the driver's parameter style.

In the text that this package handles, every bound parameter is a *marker*, which is an identifier that contains the index of its value.
Fragments of a statement can therefore be repeated, omitted and reordered as plain strings. `SqlExecutor.execute` converts the markers back
to placeholders.
"""

import re
import secrets
from collections.abc import Sequence
from contextlib import closing
from functools import lru_cache
from itertools import groupby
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
STACKED_BYTES_MAX = 1 << 20
"""The size up to which statements share a packet on MariaDB and MySQL. A larger packet would save no measurable time."""
# asyncpg does not report the row count of a batch, so the server counts the rows in a variable of the transaction.
COUNT_ROW = " RETURNING set_config('quorate.rows', (concat('0', current_setting('quorate.rows', true))::int + 1)::text, true)"
TAKE_COUNT = "SELECT concat('0', current_setting('quorate.rows', true))::int, set_config('quorate.rows', '', true)"

Values = Sequence[Any]
"""The value of each parameter marker, by index."""


def marker(index: int) -> str:
    """Returns the marker of the parameter with this index."""
    return f"{_PREFIX}{index}"


def repeated(text: str, count: int, value_count: int) -> list[str]:
    """Returns `count` copies of the text, each of which refers to the next `value_count` parameters."""
    pieces = MARKER.split(text)
    template = f"{_PREFIX}%d".join(piece.replace("%", "%%") for piece in pieces[::2])
    indexes = [range(int(first), int(first) + count * value_count, value_count) for first in pieces[1::2]]
    return [template % each for each in zip(*indexes)] if indexes else [text] * count


class BoundStatement(NamedTuple):
    text: str
    values: Values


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

    def request(self) -> closing[Any]:
        """Returns a cursor for one round trip."""
        return closing(self.connection.connection.cursor())

    def execute(self, text: str) -> Result:
        """Runs a statement. Raises BadRequest, without sending the statement, if it exceeds max_allowed_packet."""
        text, parameters = _for_driver(text, self.values, self._style)
        if self.has_packet_limit:
            self.check_size("a statement that it needs", self._size(text, parameters))
        with self.request() as cursor:
            cursor.execute(text, parameters)
            description = cursor.description
            if not description:
                return Result(None, [], cursor.rowcount, getattr(cursor, "lastrowid", None))
            rows = list(map(tuple, cursor.fetchall()))
            return Result(description, rows, len(rows))

    def execute_all(self, statements: Sequence[BoundStatement]) -> int:
        """Runs writes without a RETURNING clause in order, and returns the sum of their row counts. An error ends the sequence.

        Consecutive statements share a round trip: on MariaDB and MySQL as many as fit into a packet, and elsewhere those with equal text.
        """
        if self.has_packet_limit:
            return self._execute_stacked(statements)
        runs = groupby(statements, lambda statement: statement.text)
        return sum(self._execute_many(text, [statement.values for statement in run]) for text, run in runs)

    def _execute_many(self, text: str, batch: Sequence[Values]) -> int:
        is_counted = len(batch) == 1 or self.connection.dialect.supports_sane_multi_rowcount
        text, indexes = _converted(text if is_counted else text + COUNT_ROW, self._style)
        many = [_parameters(indexes, values, self._style) for values in batch]
        with self.request() as cursor:
            if len(many) == 1:
                cursor.execute(text, many[0])
            else:
                cursor.executemany(text, many)
            return int(cursor.rowcount if is_counted else self.rows(TAKE_COUNT)[0][0])

    def _execute_stacked(self, statements: Sequence[BoundStatement]) -> int:
        packets: list[list[BoundStatement]] = []
        free_bytes = 0
        for statement in statements:
            converted = BoundStatement(*_for_driver(*statement, "format"))
            self.check_size("a statement that it needs", size := self._size(*converted))
            if size >= free_bytes:
                packets.append([])
                free_bytes = (min(self._packet_limit(), STACKED_BYTES_MAX) if len(statements) > 1 else 0) - PACKET_HEADER_BYTES
            packets[-1].append(converted)
            free_bytes -= size + len(";")
        row_count = 0
        for packet in packets:
            with self.request() as cursor:
                cursor.execute(";".join([each.text for each in packet]), tuple(value for each in packet for value in each.values))
                row_count += cursor.rowcount
                for _ in packet[1:]:
                    cursor.nextset()
                    row_count += cursor.rowcount
        return row_count

    def rows(self, text: str, *values: object) -> list[tuple[Any, ...]]:
        """Runs a query and returns its rows. If `values` are given, they are bound to the placeholders `{0}`, `{1}` and so on."""
        return self.execute(text.format(*map(self.bind, values)) if values else text).rows

    def check_size(self, what: str, size: int) -> None:
        """Raises BadRequest if a statement of `size` bytes exceeds the limit, because the server would close the connection."""
        if not self.has_packet_limit or (size := size + PACKET_HEADER_BYTES) <= PACKET_BYTES_MIN:
            return
        if size > (limit := self._packet_limit()):
            raise BadRequest(
                f"the rows are too large for AT mode: {what} takes {size:,} bytes, but max_allowed_packet is "
                f'{limit:,}. Increase max_allowed_packet, change less data in one session, or use mode="xa"',
                max_allowed_packet=limit,
            )

    def _packet_limit(self) -> int:
        known = self.connection.info  # A connection keeps the limit with which it was opened.
        if "quorate_packet" not in known:
            [(known["quorate_packet"],)] = self.rows("SELECT @@max_allowed_packet LIMIT 1")
        return int(known["quorate_packet"])

    def _size(self, text: str, parameters: Any) -> int:
        """Returns the size of a statement after a MySQL driver has replaced its placeholders with literals."""
        adapted: Any = self.connection.connection.dbapi_connection
        driver = adapted.driver_connection  # The pool's attribute of this name is None after `detach`.
        values = parameters.values() if isinstance(parameters, dict) else parameters
        return sum(len(each.encode(errors="replace")) for each in (text, *map(driver.escape, values)))


def _for_driver(text: str, values: Values, style: str) -> tuple[str, Any]:
    text, indexes = _converted(text, style)
    return text, _parameters(indexes, values, style)


def _parameters(indexes: tuple[int, ...], values: Values, style: str) -> Any:
    if style in ("numeric_dollar", "qmark", "format"):
        return tuple(map(values.__getitem__, indexes))
    return {f"p{index}": values[index] for index in indexes}


def _converted(text: str, style: str) -> tuple[str, tuple[int, ...]]:
    return (_cached_placeholders if len(text) <= CACHED_LENGTH_MAX else _placeholders)(text, style)


def _placeholders(text: str, style: str) -> tuple[str, tuple[int, ...]]:
    """Returns the text with the driver's placeholders instead of markers, and the index of the value for each of its parameters."""
    pieces = MARKER.split(text.replace("%", "%%") if style not in ("numeric_dollar", "qmark") else text)
    indexes = tuple(map(int, pieces[1::2]))
    if style == "numeric_dollar":
        numbered = {index: f"${number}" for number, index in enumerate(dict.fromkeys(indexes), 1)}
        pieces[1::2] = map(numbered.__getitem__, indexes)
        return "".join(pieces), tuple(numbered)
    if style in ("qmark", "format"):
        return ("?" if style == "qmark" else "%s").join(pieces[::2]), indexes
    pieces[1::2] = [f"%(p{index})s" for index in indexes]
    return "".join(pieces), indexes


_cached_placeholders = lru_cache(CACHED_COUNT_MAX)(_placeholders)
