"""The SQL backend on MariaDB, MySQL and SQLite. Each operation is a script of several statements, which the database runs in one go."""

import sqlite3
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from quorate.forks import after_fork
from quorate.primitives.backends.sql.database import INSERT_ENTRY, LOCK_WAIT_S, Database, Failure, Head, Join, Joined, Leave, Rows
from quorate.primitives.backends.sql.tables import counter_of
from quorate.sql_routing import MYSQL_ON_PRIMARY

MYSQL_FAILURES = {
    **dict.fromkeys((1020, 1205, 1213, 1317, 1412, 1969, 3024), Failure.CONFLICT),
    **dict.fromkeys((1142, 1143), Failure.FORBIDDEN),
    **dict.fromkeys((1044, 1045, 1049, 1130, 1698), Failure.LOGIN),
    **dict.fromkeys((1290, 1792, 1836), Failure.READ_ONLY),
    **dict.fromkeys((1040, 1047, 1053, 1152, 1158, 1159, 1160, 1161, 1180, 1203, 1226, 1927, 4031), Failure.LOST),
    1146: Failure.MISSING,
}
MYSQL_CLIENT_ERRORS = range(2000, 3000)
MYSQL_INVALID_VALUE = 1231
MYSQL_ROWS_MAX = 2**64 - 1
"""The value of `sql_select_limit` that means no limit. A row that a server's default limit left out would count as deleted."""
SQLITE_FAILURES = {
    sqlite3.SQLITE_BUSY: Failure.CONFLICT,
    sqlite3.SQLITE_LOCKED: Failure.CONFLICT,
    sqlite3.SQLITE_READONLY: Failure.READ_ONLY,
}

_sqlite_users: set[object] = set()
after_fork(_sqlite_users.clear)


def is_sqlite_in_use() -> bool:
    """Returns True if a SQLite connection is open. A forked child would inherit the record of its file locks, but not the locks."""
    return bool(_sqlite_users)


class ScriptedDatabase(Database):
    async def join(self, joins: Sequence[Join]) -> dict[str, Joined]:
        size, now_us = len(joins), f"{self.now} * 1000"
        statements = [
            f"INSERT INTO quorate_lock_tokens (counter, token, version) VALUES ({counter}, {now_us} + {size}, 1) "
            f"{self.on_conflict.format('counter')} token = {self.greatest}(token, {now_us}) + {size}, version = version + 1"
            for counter in sorted({counter_of(each.queue) for each in joins})
        ]
        queries = []
        for number, each in enumerate(joins, 1):
            holders = f"(SELECT id, expires_ms {_queue(each.queue)} ORDER BY token LIMIT {each.permits}) AS holders"
            is_free = f"(SELECT COUNT(*) FROM {holders} WHERE expires_ms >= {self.now}) < {each.permits}"
            expiry = f"{self.now} + {each.ttl_ms}"
            statements.append(
                f"{INSERT_ENTRY} SELECT '{each.id}', '{each.queue}', token - {size - number}, {each.ttl_ms}, {expiry}, "
                f"{self.literal(each.name)}, {self.literal(each.description)} FROM quorate_lock_tokens "
                f"WHERE counter = {counter_of(each.queue)} AND {'1 = 1' if each.waits else is_free} "
                f"{self.on_conflict.format('id')} expires_ms = {self.greatest}(quorate_locks.expires_ms, {expiry})"
            )
            queries.append(f"SELECT id, token, id IN (SELECT id FROM {holders}) FROM quorate_locks WHERE id = '{each.id}'")
        rows = await self._change_if_durable(statements, " UNION ALL ".join(queries))
        return {id: Joined(token, bool(is_holder)) for id, token, is_holder in rows}

    async def _change_if_durable(self, statements: Sequence[str], query: str) -> Rows:
        return await self.change(statements, query)

    async def renew(self, descriptions: Mapping[str, str | None]) -> dict[str, int]:
        statements = [
            f"UPDATE quorate_locks SET expires_ms = {self.greatest}(expires_ms, {self.now} + ttl_ms), "
            f"description = {'description' if description is None else self.literal(description)} WHERE id = '{id}'"
            for id, description in sorted(descriptions.items())
        ]
        return dict(map(tuple, await self.change(statements, self._tokens(descriptions))))

    async def leave(self, leaves: Sequence[Leave]) -> set[str]:
        ids = sorted(each.id for each in leaves)
        statements = [f"DELETE FROM quorate_locks WHERE id = {self.literal(id)} AND token > 0" for id in ids]
        return {id for id, _ in await self._fetch_and_change(self._tokens(ids), statements)}

    def _tokens(self, ids: Iterable[str]) -> str:
        return f"SELECT id, token FROM quorate_locks WHERE token > 0 AND id IN ({', '.join(map(self.literal, ids))})"

    @abstractmethod
    async def _fetch_and_change(self, query: str, statements: Sequence[str]) -> Rows: ...

    async def heads(self, heads: Sequence[Head]) -> Rows:
        queries = [
            f"SELECT {index}, id, token, expires_ms - {self.now}, CASE token WHEN (SELECT MIN(token) {_queue(queue)}) THEN description "
            f"ELSE '' END, ttl_ms FROM (SELECT * {_queue(queue)} AND token <= {token_max} ORDER BY token LIMIT {row_count}) AS head"
            for index, (queue, row_count, token_max) in enumerate(heads)
        ]
        return await self.fetch(" UNION ALL ".join(queries))


class MySQL(ScriptedDatabase):
    vendor = "mysql"
    now = "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000)"
    on_conflict = "ON DUPLICATE KEY UPDATE"
    for_share = "LOCK IN SHARE MODE"

    async def connect(self) -> None:
        self._connection = await self._open()
        # READ COMMITTED takes no gap locks, with which the contenders of different locks would deadlock and have to retry.
        [account, self._wait_timeout_s], *binlog_format = await self.fetch(
            f"SET autocommit = 1, innodb_lock_wait_timeout = {LOCK_WAIT_S}, lock_wait_timeout = {LOCK_WAIT_S}, "
            f"sql_select_limit = {MYSQL_ROWS_MAX}; SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; "
            "SELECT CURRENT_USER(), @@wait_timeout; SHOW VARIABLES LIKE 'binlog_format'"
        )
        if any(value == "STATEMENT" for _, value in binlog_format):  # InnoDB cannot log the statements of a lower level.
            await self.fetch("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        user, _, host = account.rpartition("@")
        self.grantee = f"'{user}'@'{host}'"

    def abort(self) -> None:
        if self._connection is not None:
            self._connection.close()

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.ensure_closed()  # A server blocks a host after too many connections that end without this message.

    def failure(self, error: BaseException) -> Failure:
        if not error.args or not isinstance(code := error.args[0], int) or code in MYSQL_CLIENT_ERRORS or isinstance(error, OSError):
            return Failure.LOST
        if code == MYSQL_INVALID_VALUE:
            return Failure.NOT_DURABLE if "not_durable" in str(error) else Failure.READ_ONLY
        return MYSQL_FAILURES.get(code, Failure.OTHER)

    def literal(self, text: str) -> str:
        return f"'{text}'" if text.isalnum() else f"X'{text.encode().hex()}'"  # The meaning of a backslash depends on sql_mode.

    async def fetch(self, query: str) -> Rows:
        cursor = self._connection.cursor()
        cursor = await cursor if self._driver == "aiomysql" else cursor
        await cursor.execute(MYSQL_ON_PRIMARY + query)
        rows = list(await cursor.fetchall() or ())
        while await cursor.nextset():
            rows += await cursor.fetchall() or ()
        return rows

    async def change(self, statements: Sequence[str], query: str = "") -> Rows:
        return await self.fetch(self._transaction(statements) + query)

    async def _change_if_durable(self, statements: Sequence[str], query: str) -> Rows:
        return await self.fetch(_fail_if("@@innodb_flush_log_at_trx_commit = 0", "not_durable") + self._transaction(statements) + query)

    async def _fetch_and_change(self, query: str, statements: Sequence[str]) -> Rows:
        return await self.fetch(f"{query}; {self._transaction(statements)}")

    def _transaction(self, statements: Sequence[str]) -> str:
        # An error ends a script but not its transaction, so the server must disconnect a client that does not react.
        return (
            _fail_if("CONCAT(@@read_only) NOT IN ('0', 'OFF')", "read_only")  # The setting does not stop an administrator.
            + f"SET wait_timeout = {LOCK_WAIT_S}; START TRANSACTION; {'; '.join(statements)}; COMMIT; "
            + f"SET wait_timeout = {self._wait_timeout_s};"
        )


class SQLite(ScriptedDatabase):
    """Opens the file for each operation, so that a fork does not carry an open connection into the child.

    A transaction is one call in the driver's thread, so a blocked event loop does not keep the file locked.
    """

    vendor = "sqlite"
    now = "CAST(ROUND((julianday('now') - 2440587.5) * 86400000) AS INTEGER)"
    greatest = "MAX"

    async def connect(self) -> None:
        pass

    def abort(self) -> None:
        pass

    async def close(self) -> None:
        pass

    def failure(self, error: BaseException) -> Failure:
        if "no such table" in str(error):
            return Failure.MISSING
        return SQLITE_FAILURES.get(getattr(error, "sqlite_errorcode", 0) & 0xFF, Failure.OTHER)  # The higher bytes refine the code.

    def literal(self, text: str) -> str:
        return "'" + text.replace("'", "''") + "'"

    async def fetch(self, query: str) -> Rows:
        async with self._opened() as connection:
            return list(await connection.execute_fetchall(query))

    async def change(self, statements: Sequence[str], query: str = "") -> Rows:
        async with self._opened() as connection:
            await self._commit(connection, statements)
            return list(await connection.execute_fetchall(query)) if query else []

    async def _fetch_and_change(self, query: str, statements: Sequence[str]) -> Rows:
        async with self._opened() as connection:
            rows = list(await connection.execute_fetchall(query))
            await self._commit(connection, statements)
            return rows

    async def _commit(self, connection: Any, statements: Sequence[str]) -> None:
        settings = f"PRAGMA busy_timeout = {LOCK_WAIT_S * 1000}; PRAGMA synchronous = EXTRA"
        await connection.executescript(f"{settings}; BEGIN EXCLUSIVE; {'; '.join(statements)}; COMMIT")

    @asynccontextmanager
    async def _opened(self) -> AsyncIterator[Any]:
        _sqlite_users.add(self)
        try:
            connection = await self._open()
            try:
                yield connection
            finally:
                await connection.close()
        finally:
            _sqlite_users.discard(self)


def _queue(queue: str) -> str:
    return f"FROM quorate_locks WHERE queue = '{queue}' AND token > 0"


def _fail_if(condition: str, reason: str) -> str:
    """Returns a statement that ends a script by assigning an invalid value. MySQL allows a conditional SIGNAL only in stored programs."""
    return f"SET completion_type = IF({condition}, 'quorate_{reason}', 'NO_CHAIN'); "
