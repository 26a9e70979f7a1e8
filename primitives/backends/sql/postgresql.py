"""The SQL backend on PostgreSQL. Each frequent operation is one statement, whose batch is a JSON parameter.

A statement has one snapshot, taken before it waits for a counter. A contender can trust that snapshot only if the counter's version shows
that nobody has joined in between.

Behind a pooler, the connection has no session state: it neither prepares named statements, nor changes settings, nor listens. It sends
no cancel request either.
"""

import asyncio
import json
import re
from abc import abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from secrets import token_hex
from typing import Any, Self

lazy import psycopg

from quorate.logs import application_logger
from quorate.primitives.backends.sql.database import INSERT_ENTRY, LOCK_WAIT_S, Database, Failure, Head, Join, Joined, Leave, Open, Rows
from quorate.primitives.backends.sql.schemas import SURVEY, Layout, Relation
from quorate.primitives.backends.sql.tables import counter_of
from quorate.sql_engines import is_behind_pooler
from quorate.sql_routing import ON_PRIMARY, abort, without_cancel_requests

FAILURES = {
    **dict.fromkeys(("40001", "40P01", "55P03", "57014"), Failure.CONFLICT),
    **dict.fromkeys(("23505", "42P07", "42710", "42809"), Failure.CONFLICT),  # Another process is creating the tables.
    **dict.fromkeys(("42501", "3F000"), Failure.FORBIDDEN),
    **dict.fromkeys(("08", "53", "57"), Failure.LOST),
    **dict.fromkeys(("28", "3D000"), Failure.LOGIN),
    "25006": Failure.READ_ONLY,
    "42P01": Failure.MISSING,
}
"""The meaning of each SQLSTATE, or of its class."""
LOGIN_ERRORS = r"no password supplied|FATAL: .*(authentication failed|permission denied|does not exist|pg_hba)"
CANCELLED_WAIT = "01000", "SyncRepWaitForLSN"
"""The SQLSTATE and the source function of the only sign that a commit has not reached the synchronous standby."""
NOW = "CAST(floor(extract(epoch FROM clock_timestamp()) * 1000) AS bigint)"
TRANSACTION_SETTINGS = f"""
    SELECT set_config('lock_timeout', '{LOCK_WAIT_S}s', true),
        CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END,
        set_config('client_min_messages', 'warning', true)
"""
SESSION_SETTINGS = f"""
    SET lock_timeout = '{LOCK_WAIT_S}s'; SET default_transaction_isolation = 'read committed'; SET enable_seqscan = off; SET jit = off
"""
"""The settings of a direct connection. The table is usually almost empty, and a plan that scans it would be kept when it fills."""
BATCH = "json_to_recordset(CAST(CAST($1 AS text) AS json))"
RESULT = "/* result */"
"""The mark between the changes of a statement and its final SELECT."""
QUEUE = "FROM quorate_locks WHERE queue = batch.queue AND token > 0"

JOIN = f"""
    WITH admitted AS (
        SELECT batch.*, ahead.total + earlier_count < permits AS is_first
        FROM ({TRANSACTION_SETTINGS}) AS settings, {BATCH} AS batch(
            id text, queue text, permits bigint, ttl_ms bigint, name text, description text, waits boolean,
            counter int, number int, size int, earlier_count int
        ), LATERAL (
            SELECT count(*) AS total, count(*) FILTER (WHERE expires_ms >= {NOW}) AS live
            FROM (SELECT expires_ms {QUEUE} ORDER BY token LIMIT permits) AS holders
        ) AS ahead
        WHERE waits OR ahead.live + earlier_count < permits
    ), counters AS (
        INSERT INTO quorate_lock_tokens AS old (counter, token, version)
        SELECT counter, {NOW} * 1000 + max(size), 1 FROM admitted GROUP BY counter ORDER BY counter
        ON CONFLICT (counter) DO UPDATE
        SET token = GREATEST(old.token + (SELECT max(size) FROM admitted), excluded.token), version = old.version + 1
        RETURNING counter, token, version
    ), added AS (
        {INSERT_ENTRY}
        SELECT id, queue, token - size + number, ttl_ms, {NOW} + ttl_ms, name, description FROM admitted JOIN counters USING (counter)
        ON CONFLICT (id) DO UPDATE SET expires_ms = GREATEST(quorate_locks.expires_ms, excluded.expires_ms)
        RETURNING id, token
    )
    {RESULT} SELECT id, added.token,
        is_first AND counters.version = 1 + coalesce((SELECT version FROM quorate_lock_tokens WHERE counter = counters.counter), 0)
    FROM added JOIN admitted USING (id) JOIN counters USING (counter)
"""
RENEW = f"""
    WITH batch AS (SELECT batch.* FROM ({TRANSACTION_SETTINGS}) AS settings, {BATCH} AS batch(id text, description text)),
    renewed AS (
        UPDATE quorate_locks AS old SET expires_ms = GREATEST(expires_ms, {NOW} + ttl_ms),
            description = coalesce((SELECT description FROM batch WHERE id = old.id), description)
        WHERE id = ANY(ARRAY(SELECT id FROM batch)) RETURNING id, token
    )
    {RESULT} SELECT id, token FROM renewed
"""
LEAVE = f"""
    WITH batch AS (SELECT batch.* FROM ({TRANSACTION_SETTINGS}) AS settings, {BATCH} AS batch(id text, queue text, staying_count bigint)),
    gone AS (DELETE FROM quorate_locks WHERE id = ANY(ARRAY(SELECT id FROM batch)) AND coalesce(token, 0) > 0 RETURNING id)
    {RESULT} SELECT id, id IN (SELECT id FROM gone),
        (SELECT token {QUEUE} AND id NOT IN (SELECT id FROM batch) ORDER BY token OFFSET staying_count LIMIT 1) IS NOT NULL
    FROM batch
"""
"""The statement that deletes rows. With a plain `token > 0`, statistics of an empty table make the planner scan the wrong index."""
NOTIFY = f"""
    SELECT pg_notify('quorate_' || process, concat_ws(' ', queue, permits, max(token)))
    FROM {BATCH} AS batch(queue text, permits bigint),
        LATERAL (SELECT left(id, 16) AS process, token {QUEUE} ORDER BY token LIMIT permits) AS holders
    GROUP BY process, queue, permits
"""
"""The statement that notifies the processes of a queue's holders.

It follows the commit of LEAVE, so it sees concurrent releases. As part of LEAVE, it would also hold the server's global lock for
notifications while that commit waits for the disk.
"""
HEADS = f"""
    SELECT index, id, token, expires_ms - {NOW},
        CASE row_number() OVER (PARTITION BY index ORDER BY token) WHEN 1 THEN description ELSE '' END, ttl_ms
    FROM {BATCH} AS batch(index int, queue text, row_count bigint, token_max bigint),
        LATERAL (SELECT id, token, ttl_ms, expires_ms, description {QUEUE} AND token <= token_max ORDER BY token LIMIT row_count) AS head
"""
CANCEL = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid() AND strpos(query, $1) > 0"


class UndefinedTable(Exception):
    """The error that the server would report if the search path ended at the schema of this process."""

    sqlstate = "42P01"


class PostgreSQL(Database):
    """The operations, independent of the driver."""

    vendor = "postgresql"
    now = NOW
    for_share = "FOR SHARE"
    _channel = ""
    _is_unreplicated = False
    _layout: Layout
    _missing: Sequence[str] = ()

    def __init__(self, driver: str, open: Open) -> None:
        super().__init__(driver, open)
        self._can_cancel = False
        self._without_cancel_requests = ExitStack()
        self._prefix = f"{ON_PRIMARY}/* {token_hex(8)} */ "
        """The start of each statement, by which `cancel_statement` finds it."""

    def replacement(self) -> Self:
        replacement = super().replacement()
        if self.is_pooled:  # Each query of `_configure` would wait for a server connection, while the locks run out of time.
            replacement.is_pooled, replacement.grantee, replacement._layout = True, self.grantee, self._layout
            replacement._missing = self._missing
        return replacement

    def _on_opened(self, connection: Any) -> None:
        self._connection = connection
        self._without_cancel_requests.enter_context(without_cancel_requests(self._driver, connection))

    async def _configure(self, *, driver_can_cancel: bool = True) -> None:
        if self.is_pooled:
            return
        self.is_pooled = await is_behind_pooler(self._driver, self._connection)
        if not self.is_pooled:
            if driver_can_cancel:
                self._can_cancel = True
                self._without_cancel_requests.close()
            await self._execute(SESSION_SETTINGS)
        await self._survey()

    async def _survey(self) -> Layout:
        [(*fields, relations)] = await self._query(SURVEY)
        self._layout = Layout._make([*fields, [Relation.parse(each) for each in relations]])
        self._missing = self._layout.missing
        self.grantee = self._layout.grantee
        self._layout.check_shared()
        return self._layout

    async def _checked(self, sql: str) -> str:
        """Returns `sql`, unless it names a missing table, which the search path might find in another set."""
        if any(name in sql for name in self._missing):
            await self._survey()
            if names := [name for name in self._missing if name in sql]:
                raise UndefinedTable(f"{names[0]} is missing from schema {self._layout.own}")
        return sql

    @property
    def can_cancel(self) -> bool:
        return self._can_cancel

    async def cancel_statement(self, abandoned: Self) -> None:
        await self._query(CANCEL, abandoned._prefix)

    def abort(self) -> None:
        if self._connection is not None:
            abort(self._driver, self._connection)

    @abstractmethod
    async def _execute(self, statements: str) -> None:
        """Sends statements in one message, which makes them one transaction."""

    @abstractmethod
    async def _query(self, query: str, *parameters: str) -> Rows: ...

    def _on_notice(self, state: str, function: str) -> None:
        self._is_unreplicated |= (state, function) == CANCELLED_WAIT

    async def _replicated[T](self, change: Awaitable[T]) -> T:
        """Treats a commit that a failover could lose like a lost response, so that it is repeated."""
        result = await change
        if self._is_unreplicated:
            raise ConnectionError("the wait for the synchronous standby was cancelled")
        return result

    def failure(self, error: BaseException) -> Failure:
        if not (state := getattr(error, "sqlstate", None)):  # libpq reports no SQLSTATE for a failed login.
            return Failure.LOGIN if re.search(LOGIN_ERRORS, str(error)) else Failure.LOST
        return FAILURES.get(state) or FAILURES.get(state[:2], Failure.OTHER)

    def literal(self, text: str) -> str:
        return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"

    async def fetch(self, query: str) -> Rows:
        return await self._query(await self._checked(query))

    async def change(self, statements: Sequence[str], query: str = "") -> Rows:
        await self._replicated(self._execute(await self._checked("; ".join([TRANSACTION_SETTINGS, *statements]))))
        return await self.fetch(query) if query else []

    async def create_tables(self) -> None:
        if (layout := await self._survey()).missing:
            await self._execute("; ".join(layout.creation()))
            if layout.is_elsewhere:
                application_logger().warning("two schemas now share their locks and jobs", views_in=layout.own, tables_in=layout.home)
            await self._survey()

    def remedy(self) -> str:
        return self._layout.remedy() if self.grantee else super().remedy()

    async def _has_tables_elsewhere(self) -> bool:
        return (await self._survey()).is_elsewhere

    async def join(self, joins: Sequence[Join]) -> dict[str, Joined]:
        batch, counts = [], Counter[str]()
        for number, each in enumerate(joins, 1):
            place = {"counter": counter_of(each.queue), "number": number, "size": len(joins), "earlier_count": counts[each.queue]}
            batch.append(each._asdict() | place)
            counts[each.queue] += 1
        rows = await self._replicated(self._query(await self._checked(JOIN), json.dumps(batch)))
        return {id: Joined(token, is_holder) for id, token, is_holder in rows}

    async def renew(self, descriptions: Mapping[str, str | None]) -> dict[str, int]:
        batch = [{"id": id, "description": description} for id, description in descriptions.items()]
        return dict(map(tuple, await self._replicated(self._query(await self._checked(RENEW), json.dumps(batch)))))

    async def leave(self, leaves: Sequence[Leave]) -> set[str]:
        counts = Counter(each.queue for each in leaves)
        batch = [{"id": id, "queue": queue, "staying_count": max(0, permits - counts[queue])} for id, queue, permits in leaves]
        rows = await self._query(await self._checked(LEAVE), json.dumps(batch))
        awaited = {id for id, _, has_waiters in rows if has_waiters}
        if queues := {(queue, permits) for id, queue, permits in leaves if id in awaited}:
            await self._query(NOTIFY, json.dumps([{"queue": queue, "permits": permits} for queue, permits in queues]))
        return {id for id, existed, _ in rows if existed}

    async def heads(self, heads: Sequence[Head]) -> Rows:
        return await self._query(
            await self._checked(HEADS), json.dumps([{"index": index, **head._asdict()} for index, head in enumerate(heads)])
        )

    async def listen(self, process: str, on_turn: Callable[[str, int, int], None]) -> None:
        if not (self.is_listening or self.is_pooled):
            self._channel, self._on_turn, self.is_listening = f"quorate_{process}", on_turn, True
            await self._subscribe()

    @abstractmethod
    async def _subscribe(self) -> None: ...

    def _on_notification(self, payload: str) -> None:
        with suppress(ValueError):  # Any user of the database can send one.
            queue, permits, token = payload.split()
            self._on_turn(queue, int(permits), int(token))


class Asyncpg(PostgreSQL):
    async def connect(self) -> None:
        self._connection = await self._open(self._on_opened)
        if self._connection.is_in_transaction():  # A "connect" listener of the application's engine has begun it.
            await self._execute("COMMIT")
        self._connection.add_log_listener(lambda _, notice: self._on_notice(notice.sqlstate, notice.server_source_function))
        await self._configure()

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()  # This first completes the cancellation of a statement.

    async def _execute(self, statements: str) -> None:
        await self._connection.execute(self._prefix + statements)

    async def _query(self, query: str, *parameters: str) -> Rows:
        if parameters and not self.is_pooled:
            return list(await self._connection.fetch(self._prefix + query, *parameters))
        # asyncpg sends an unprepared query in two steps, between which a paused client would occupy one of the pooler's connections.
        # COPY is the only way to get rows with a single message. Pgpool-II sends it to the primary only if a second statement follows.
        changes, _, result = query.rpartition(RESULT)
        query = f"{self._prefix}{changes} SELECT to_json(result) FROM ({result}) AS result) TO STDOUT; SELECT WHERE false --"
        output = bytearray()

        async def receive(data: bytes) -> None:
            output.extend(data)

        await self._connection.copy_from_query(query.replace("$1", self.literal(*parameters)) if parameters else query, output=receive)
        lines = output.replace(b"\\\\", b"\\").splitlines()
        return [json.loads(line, object_pairs_hook=lambda pairs: [value for _, value in pairs]) for line in lines]

    async def _subscribe(self) -> None:
        await self._connection.add_listener(self._channel, self._on_asyncpg_notification)

    async def stop_listening(self) -> None:
        self.is_listening = False
        await self._connection.remove_listener(self._channel, self._on_asyncpg_notification)

    def _on_asyncpg_notification(self, connection: object, pid: int, channel: str, payload: str) -> None:
        self._on_notification(payload)


class Psycopg(PostgreSQL):
    _watched_socket: int | None = None
    """The socket that is being read between statements. psycopg itself receives notifications only during a call."""

    async def connect(self) -> None:
        self._connection = await self._open(self._on_opened)
        await self._connection.commit()  # A "connect" listener of the application's engine may have begun a transaction.
        await self._connection.set_autocommit(True)
        self._connection.add_notice_handler(lambda notice: self._on_notice(notice.sqlstate, notice.source_function))
        self._connection.add_notify_handler(lambda notification: self._on_notification(notification.payload))
        # Before libpq 17, a cancellation holds the GIL until the server has responded.
        await self._configure(driver_can_cancel=psycopg.capabilities.has_cancel_safe())

    async def close(self) -> None:
        self._stop_watching()
        if self._connection is not None:
            await self._connection.close()

    async def _execute(self, statements: str) -> None:
        await self._send(statements, ())

    async def _query(self, query: str, *parameters: str) -> Rows:
        cursor = await self._send(query.replace("$1", "%s") if parameters else query, parameters)
        return list(await cursor.fetchall())

    async def _send(self, query: str, parameters: Sequence[str]) -> Any:
        self._stop_watching()
        cursor = await self._connection.execute(self._prefix + query, parameters or None, prepare=bool(parameters) and not self.is_pooled)
        if self.is_listening:
            self._watched_socket = self._connection.fileno()
            asyncio.get_running_loop().add_reader(self._connection.fileno(), self._on_readable)
        return cursor

    async def _subscribe(self) -> None:
        await self._execute(f"LISTEN {self._channel}")

    async def stop_listening(self) -> None:
        self.is_listening = False
        await self._execute(f"UNLISTEN {self._channel}")

    def _on_readable(self) -> None:
        try:
            self._connection.pgconn.consume_input()
        except Exception:  # The next statement reports the lost connection.
            self._stop_watching()
            return
        while notification := self._connection.pgconn.notifies():
            self._on_notification(notification.extra.decode(errors="replace"))

    def _stop_watching(self) -> None:
        if self._watched_socket is not None:
            asyncio.get_running_loop().remove_reader(self._watched_socket)
            self._watched_socket = None
