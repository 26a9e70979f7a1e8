"""The public class of the SQL backend, with its waiters, holders and job records. It can be imported without SQLAlchemy."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from importlib.util import find_spec
from operator import methodcaller
from types import TracebackType
from typing import Self
from weakref import WeakValueDictionary

lazy from sqlalchemy import URL, Engine
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from quorate.clock import unix_ms
from quorate.errors import BadRequest, QuorateError, Unavailable, recreated
from quorate.inputs.arguments import check_flags
from quorate.primitives.backends.interface import COUNT_MAX, OBSERVE_S, Backend, Contender, JobRecords, LockHandle, LockRequest
from quorate.primitives.backends.sql.database import Database, Leave
from quorate.primitives.backends.sql.tables import key_of, unescaped
from quorate.primitives.backends.sql.wait_queue import REMOVED, Entry
from quorate.primitives.backends.waiter import Waiter, contender_of, reject_cluster_only_features, with_checked_permits
from quorate.primitives.errors import LockLost
from quorate.sql_tables import guard_autogenerate
lazy from quorate.primitives.backends.sql.dispatcher import Departure, Dispatcher, SharedSource
lazy from quorate.sql_engines import adopt_engine, make_engine, with_async_driver

LEAVE_S = 0.2
"""How long a waiter that has given up waits for its row to be deleted. The deletion then continues in the background."""

_shared: WeakValueDictionary[object, SharedSource] = WeakValueDictionary()
"""The sources by URL or engine. A backend that is created for each request would otherwise open a connection each time."""


class SqlBackend(Backend):
    """A backend that stores locks, semaphores, elections and the records of `OncePerPeriod` in PostgreSQL, MariaDB, MySQL or SQLite.

    The backend can be created without a running event loop. In each loop, it opens one connection of its own, which the backends with the
    same URL or engine share. It does not support read-write locks or lock delay.

    After a failover to an asynchronous replica, two processes may hold the same lock for up to its `ttl`. On PostgreSQL, all schemas of a
    database share their locks. If that needs an administrator, the first use raises an error that contains the SQL.

    An acquisition raises `Unavailable` if the server refuses connections or does not respond for 10 s, `Refused` if it is read-only, and
    `Forbidden` if the user lacks a privilege. Holders and waiters reconnect until their `ttl` has passed. A release waits for up to 5 s,
    and then continues in the background. `Election.observe` polls once a second.

    Args:
        database: A URL such as "postgresql://user:password@host/name", "mysql://user:password@host/name" or "sqlite:///locks.db", or a
            SQLAlchemy `AsyncEngine`. The backend uses an engine's settings, but not its pool.
        create_tables: Whether to create the tables if they are missing. If false, the error contains the SQL that creates them.

    Raises:
        BadRequest: `database` is invalid, or is an in-memory SQLite database.
        ModuleNotFoundError: The "transactions" extra is not installed.

    Example:
        ```python
        async with SqlBackend("postgresql://app@db.example/shop") as backend:
            async with Lock("invoice/42", on=backend, ttl=10) as grant:
                ...
        ```
    """

    caveat = "where a failover to an asynchronous replica can admit two holders"
    """A warning, shown in `repr`, about the guarantee that depends on the database's replication."""

    def __init__(self, database: "str | URL | AsyncEngine", *, create_tables: bool = True) -> None:
        if find_spec("sqlalchemy") is None or find_spec("greenlet") is None:
            raise ModuleNotFoundError(
                "SqlBackend requires SQLAlchemy; install Quorate with the \"transactions\" extra: run pip install '.[transactions]' in its "
                "source directory"
            )
        check_flags(create_tables=create_tables)
        guard_autogenerate()
        self._source = _source_of(database, create_tables=create_tables)
        self._dispatchers = self._source.dispatchers
        if self._source.engine.dialect.name == "sqlite":
            self.caveat = ""

    def __repr__(self) -> str:
        return str(self._source)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Completes pending releases, and closes the connection. Using the backend again opens a new one.

        Locks that are still held stay valid, and keep the connection open. An engine that was passed in is not disposed.
        """
        await self._dispatchers.get().close()

    def _check(self, wanted: LockRequest) -> None:
        key_of(wanted.kind, wanted.name)
        super()._check(wanted)

    async def acquire(self, wanted: LockRequest) -> LockHandle:
        """Waits until the lock is acquired. See `Backend.acquire`.

        Raises:
            BadRequest: The request is for a shared lock or has a lock delay.
        """
        reject_cluster_only_features(wanted, "SQL")
        return await with_checked_permits(self, wanted, await SqlWaiter(self._dispatchers.get(), wanted, self._task_prefix).acquire())

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        """Returns the holders of a lock, followed by its waiters. See `Backend.contenders`."""
        return await self._read(key_of(kind, name), COUNT_MAX)

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        """Once a second, yields the oldest contender, or None if there is no contender. See `Backend.observe_first`."""
        while True:
            yield next(iter(await self._read(key_of(kind, name), 1)), None)
            await asyncio.sleep(OBSERVE_S)

    async def _read(self, queue: str, count_max: int) -> list[Contender]:
        rows = await self._call(lambda database: database.contenders(queue, count_max))
        return [contender_of(description, token) for _, _, token, description in rows]

    async def _all_contenders(self, count_max: int) -> dict[tuple[str, str], list[Contender]]:
        found: dict[tuple[str, str], list[Contender]] = {}
        for _, full_name, token, description in await self._call(lambda database: database.contenders(None, count_max)):
            kind, _, name = unescaped(full_name).partition("/")
            found.setdefault((kind, name), []).append(contender_of(description, token))
        return found

    async def _force_release(self, kind: str, name: str, token: int) -> None:
        queue = key_of(kind, name)
        for id, _, found, description in await self._call(lambda database: database.contenders(queue, COUNT_MAX)):
            if found == token:
                await self._call(methodcaller("leave", [Leave(id, queue, contender_of(description, token).permits)]))

    def _job_records(self) -> JobRecords:
        return SqlJobRecords(self)

    async def _call[T](self, operation: Callable[[Database], Awaitable[T]]) -> T:
        return await self._dispatchers.get().call(operation)


def _source_of(database: object, *, create_tables: bool) -> SharedSource:
    if isinstance(database, AsyncEngine):
        adopt_engine(database)
        url = with_async_driver(database.url)  # This refuses an in-memory database.
    elif isinstance(database, str | URL):
        names_driver = "+" in str(database).partition(":")[0]
        if isinstance(database, str) and re.match(r"\s*(?!sqlite)[\w+]+://[^:/]*:.*@.*@", database):  # Errors would show the rest.
            raise BadRequest("the URL has a second @; in the password and in parameters, write @ as %40")
        url = with_async_driver(database)
        database = url if names_driver else url.set(drivername=url.get_backend_name())  # The default driver also works on Windows.
    else:
        hint = "; use quorate.sync.SqlBackend" if isinstance(database, Engine) else ""
        raise BadRequest(f"database must be a URL or an AsyncEngine, got {type(database).__name__}{hint}")
    if (source := _shared.get((database, create_tables))) is None:
        source = SharedSource(database if isinstance(database, AsyncEngine) else make_engine(database), creates_tables=create_tables)
        if url.get_backend_name() != "sqlite":  # SQLite keeps no connection, and a relative path can change its meaning.
            _shared[database, create_tables] = source
    return source


class SqlWaiter(Waiter):
    def __init__(self, dispatcher: Dispatcher, wanted: LockRequest, task_prefix: str) -> None:
        super().__init__(wanted, dispatcher.timing, task_prefix or dispatcher.id)
        self.dispatcher = dispatcher
        self.entry = Entry(dispatcher.id, wanted, dispatcher.timing, self.description)
        self.entry.on_lost = self._on_lost
        self._departure: Departure | None = None

    async def acquire(self) -> LockHandle:
        try:
            return await super().acquire()
        except GeneratorExit:
            raise  # The event loop has been closed.
        except BaseException:
            if self._departure is not None:  # If the program exits now, the other waiters would have to wait for the row to expire.
                await self.dispatcher.wait_for(self._departure, LEAVE_S)
            raise

    async def _join_and_wait(self) -> LockHandle:
        entry = self.entry
        await self.dispatcher.join(entry)
        if entry.is_holder and not entry.left_ms:  # The process was paused, and its timers have not fired yet.
            self._on_lost("")
        if entry.error is not None:
            raise entry.error
        if not entry.is_holder:
            raise self.failure_error()
        if entry.wait_queue is not None:
            self.entered_ms, entry.is_described = unix_ms(), False
        return SqlHandle(self)

    def _on_lost(self, reason: str) -> None:
        cause = "its row in the database expired or was deleted" if reason == REMOVED else f"it {reason or 'was paused for too long'}"
        self.entry.decide(error=LockLost(f"{self.wanted}: this process lost its position in the wait queue, because {cause}"))

    def _obstacle(self, silence: str) -> str:
        if (queue := self.entry.wait_queue) is not None:
            self.record_queue(queue.first, queue.ahead_count(self.entry))
        return super()._obstacle(silence)

    def failure_error(self) -> QuorateError:
        error = super().failure_error()
        return recreated(error, f"{error}; {self.dispatcher.failure}") if self.dispatcher.failure else error

    def _leave(self) -> None:
        self._departure = self.dispatcher.leave(self.entry)


class SqlHandle(LockHandle):
    """The handle of a lock that is held in a SQL database. The dispatcher renews its row."""

    def __init__(self, waiter: SqlWaiter) -> None:
        super().__init__(waiter.entry.token)
        self.entry = waiter.entry
        self.entry.on_lost = self._on_lost
        self.write_count = 0
        """The number of job records that this holder has written."""
        self._waiter, self._dispatcher = waiter, waiter.dispatcher
        self._has_left = False

    @property
    def _left_ms(self) -> int:
        return 0 if self.lost.is_set() else self.entry.left_ms

    @property
    def _renewal_failure(self) -> str:
        return self.entry.renewal_failure

    @property
    def is_valid(self) -> bool:
        return self._left_ms > 0

    def _on_lost(self, reason: str) -> None:
        self._has_left = True
        self._dispatcher.leave(self.entry)
        self.lose(reason)

    async def release(self) -> None:
        if not self._has_left:
            self._has_left = True
            departure = self._dispatcher.leave(self.entry)
            await self._dispatcher.wait_for(departure)
            if departure.was_removed and self.is_valid:  # During a slow release, the row may have expired instead.
                self.lose(REMOVED)

    async def proclaim(self, note: str) -> None:
        self._waiter.note, self.entry.is_described = note, False
        try:
            await self._dispatcher.call(partial(self._dispatcher.renew, entries=[self.entry]))
        except Unavailable as error:
            raise Unavailable(f"{error}; the note will be sent with the next renewal") from error


class SqlJobRecords(JobRecords):
    def __init__(self, backend: SqlBackend) -> None:
        self._call = backend._call

    async def read(self, name: str | None) -> dict[str, str]:
        return await self._call(lambda database: database.read_records(name))

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        assert isinstance(hold, SqlHandle), hold
        hold.write_count += 1
        write = methodcaller("write_record", name, record, hold.entry.id, hold.token, hold.write_count)
        return await self._write_with_retries(name, hold, partial(self._call, write))

    async def delete(self, name: str) -> bool:
        if existed := bool(await self.read(name)):
            await self._call(lambda database: database.delete_record(name))
        return existed
