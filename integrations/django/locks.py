"""The project's lock backend, which stores locks and job records in a database of Django's DATABASES setting.

Invariants:

- Declaring a primitive on the backend reads no setting and opens nothing. Each operation looks up the storage of the current configuration.
- While Django's tests run, the backend uses a test database or a temporary file, and never a real database.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import mkstemp
from urllib.parse import urlsplit
from urllib.request import url2pathname
from weakref import WeakKeyDictionary, finalize

from sqlalchemy import URL

from django.db import connections
from quorate.django.configuration import Configuration, InvalidSetting, current_configuration
from quorate.django.engines import check_location_outside_pool, engine_for, is_in_memory
from quorate.errors import QuorateError
from quorate.primitives.backends import interface as aio
from quorate.primitives.backends.interface import Contender, JobRecords, LockHandle, LockRequest, prefix_of
from quorate.primitives.backends.sql.backend import SqlBackend
from quorate.sync.backends import Backend
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.django_internals import is_testing
from quorate.sync.sql.backend import closed_at_exit
lazy from quorate.testing.application import submit, wait

SQLITE_SUFFIX = ".locks"
"""The suffix of the file that holds the locks of a SQLite database. In the database itself, each write transaction would block them."""

_real_names: dict[str, object] = {}
"""The NAME of each database when the project started. A test runner replaces it, but only for the databases that its tests have listed."""


def remember_real_databases() -> None:
    for alias, database in connections.settings.items():
        _real_names.setdefault(alias, database["NAME"])


def sqlite_file(alias: str) -> Path | None:
    """Returns the file for the locks of a database that is a SQLite file, or None for any other database."""
    connection = connections.create_connection(alias)
    if connection.vendor != "sqlite" or is_in_memory(alias):
        return None
    name = str(connection.get_connection_params()["database"])
    # Processes that reach the database through different symbolic links must share their locks too.
    path = Path(url2pathname(urlsplit(name).path) if name.startswith("file:") else name).resolve()
    return path.with_name(path.name + SQLITE_SUFFIX)


def is_test_database(alias: str) -> bool:
    name = connections.settings[alias]["NAME"]
    return is_testing() and name != _real_names.get(alias, name)


class Storage:
    """The backend that one process uses for one configuration."""

    def __init__(self, configuration: Configuration) -> None:
        if not _real_names:
            raise InvalidSetting(
                'quorate.django.backend was used, but "quorate.django" is not in INSTALLED_APPS or has not been loaded yet',
                "Add it there and run `manage.py migrate`, and acquire locks only after `django.setup()`",
            )
        self.configuration, self.runtime, self.is_for_tests = configuration, current_runtime(), is_testing()
        self.holds: WeakKeyDictionary[LockHandle, asyncio.AbstractEventLoop] = WeakKeyDictionary()
        """The locks that tests have acquired, with their event loops."""
        alias = configuration.lock_database.alias
        if is_in_memory(alias) or (self.is_for_tests and not is_test_database(alias)):
            descriptor, name = mkstemp(SQLITE_SUFFIX)  # An InMemoryBackend could not be shared by several event loops.
            os.close(descriptor)
            self._file: Path | None = Path(name)
            finalize(self, Path(name).unlink, missing_ok=True)
        else:
            self._file = sqlite_file(alias)
        database = URL.create("sqlite", database=str(self._file)) if self._file else engine_for(configuration.lock_database)
        # A test may forbid Django's connections, which the location check needs.
        is_migrated = self._file is None and not self.is_for_tests
        self.backend = closed_at_exit(SqlBackend(database, create_tables=not is_migrated))
        if is_migrated:
            self.backend._source.check = partial(check_location_outside_pool, alias, "quorate_locks")
            self.backend._source.missing_tables_remedy = f"Run `manage.py migrate --database {alias}`."

    async def discard(self) -> None:
        """Ends the locks of a test, deletes its job records, and closes the connection. It must be called on the background loop."""
        assert self.is_for_tests
        for hold, loop in list(self.holds.items()):
            if loop is self.runtime.loop:
                hold.lose("was released at the end of the test")
                await hold.release()
        if self._file is None:
            with suppress(QuorateError):  # An error here would keep Django from rolling the test back.
                await self.backend._call(lambda database: database.change(["DELETE FROM quorate_locks", "DELETE FROM quorate_runs"]))
        await self.backend.close()
        if self._file is not None:
            self._file.unlink(missing_ok=True)


class ProjectBackend(aio.Backend):
    """Passes each operation to the current `Storage`."""

    def __init__(self) -> None:
        self._current: Storage | None = None
        self._used_by_test: list[Storage] = []

    def __repr__(self) -> str:
        return "quorate.django.backend"

    def _storage(self) -> Storage:
        configuration, runtime = current_configuration(), current_runtime()
        if (current := self._current) is not None and current.configuration is configuration and current.runtime is runtime:
            return current
        with runtime.lock:
            if self._current is current:  # Otherwise another thread has just replaced it.
                self._current = Storage(configuration)
                if self._current.is_for_tests:
                    self._used_by_test.append(self._current)
        return self._storage()

    def _reset_state(self) -> None:
        """Discards what a test has left behind. Outside tests, it does nothing."""
        with current_runtime().lock:
            used, self._used_by_test = self._used_by_test, []
            if self._current in used:
                self._current = None
        for storage in used:
            if not storage.runtime.is_inherited:
                wait(submit(storage.discard()))

    def _check(self, wanted: LockRequest) -> None:
        prefix_of(wanted.kind, wanted.name)
        super()._check(wanted)

    async def acquire(self, wanted: LockRequest) -> LockHandle:
        storage = self._storage()
        hold = await storage.backend.acquire(wanted)
        if storage.is_for_tests:
            storage.holds[hold] = asyncio.get_running_loop()
        return hold

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        return await self._storage().backend.contenders(kind, name)

    def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        return self._storage().backend.observe_first(kind, name)

    def _job_records(self) -> JobRecords:
        return _ProjectJobRecords()


class _ProjectJobRecords(JobRecords):
    @property
    def _records(self) -> JobRecords:
        return project_backend._storage().backend._job_records()

    async def read(self, name: str | None) -> dict[str, str]:
        return await self._records.read(name)

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        return await self._records.write(name, record, hold)

    async def delete(self, name: str) -> bool:
        return await self._records.delete(name)


project_backend = ProjectBackend()

backend: Backend = Backend(lambda: project_backend)
"""The project's lock backend, which needs no cluster. Pass it as `on=backend` to `Lock`, `Semaphore`, `Election` and `OncePerPeriod` from
`quorate.sync`. It has the guarantees of `quorate.SqlBackend`.

It opens a connection of its own to the database `QUORATE["LOCKS"]["DATABASE"]`, which is "default" by default, and needs the tables of
`manage.py migrate`. On SQLite, it uses a file beside the database, such as `db.sqlite3.locks`, or a temporary file if the database is in
memory.
"""

async_backend: aio.Backend = project_backend
"""The counterpart of `backend` for the asyncio primitives of `quorate`, as in asynchronous views. Both use the same locks."""
