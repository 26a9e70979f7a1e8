"""The resource manager for AT mode. Each local transaction commits immediately, together with its undo record."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import Protocol, cast

from sqlalchemy import text
from sqlalchemy.engine import URL, AdaptedConnection, Connection
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.errors import Refused, Unavailable, Uncertain, own_refusal
from quorate.transactions.application.at import row_locks
from quorate.transactions.application.at.catalog import Table
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.dialects.mariadb import MariaDBImageDialect
from quorate.transactions.application.at.dialects.postgresql import PostgreSQLImageDialect
from quorate.transactions.application.at.dialects.sqlite import SQLiteImageDialect
from quorate.transactions.application.at.interception import AuditedConnection, install
from quorate.transactions.application.at.record import UndoStep, pack
from quorate.transactions.application.at.recorder import Recorder
from quorate.transactions.application.at.restoring.rollback import BranchRollback
from quorate.transactions.application.at.rows import Identity
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.undo_table import UndoTable
from quorate.transactions.application.at.undone_objects import guard_objects
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.scopes import Child, Effect
from quorate.transactions.application.sql.database import ACTION_TIMEOUT_S, SqlDatabase
from quorate.transactions.application.sql.open_transaction import OpenTransaction
from quorate.transactions.application.sql.tables import check_branch
from quorate.transactions.model.owners import identity_digest
from quorate.transactions.model.records import Mode, row_key, row_scope
from quorate.transactions.model.resources import BranchId, UndoingResource

IMAGE_DIALECTS: Mapping[str, type[ImageDialect]] = {
    "sqlite": SQLiteImageDialect,
    "postgresql": PostgreSQLImageDialect,
    "mariadb": MariaDBImageDialect,
    "mysql": MariaDBImageDialect,
}
"""The dialect classes, keyed by SQLAlchemy's dialect name."""
CLEANUP_DELAY_S = 0.05
"""How long obsolete undo records are allowed to accumulate before they are deleted together in one transaction."""
CLEANUP_BATCH_MAX = 200
"""The maximum number of undo records that one statement deletes."""

AcquireLocks = Callable[[list[bytes]], Awaitable[int]]
"""A function that acquires global row locks and registers the branch. It returns the branch's position in the global transaction."""


class WaitForGlobalLocks(Protocol):
    async def __call__(self, keys: Sequence[bytes], *, wait_s: float) -> None:
        """Waits until no other transaction holds these global row locks. Raises Refused after `wait_s` seconds."""


class ATDatabase(SqlDatabase, UndoingResource):
    """A database in AT mode. It is created from a URL or an `AsyncEngine`. An engine that the caller supplies is never closed by this
    class.
    """

    def __init__(self, name: str, database: str | URL | AsyncEngine, *, only_finishes: bool = False) -> None:
        """Creates the resource manager.

        If `only_finishes` is true, this process does nothing but finish the branches of other processes. It then neither creates nor cleans
        up the undo table.
        """
        super().__init__(name, database, mode="at")
        self._only_finishes = self.settles = only_finishes
        self.images = IMAGE_DIALECTS[self.engine.dialect.name]()
        self._undo: UndoTable | None = None
        self._undo_isolation: str | None = None
        self.lock_names = [name]
        """The names under which this process locks each row. See `_exchange_names`."""
        self._open_blocks: dict[tuple[str, asyncio.Task[object] | None], ATLocalTransaction] = {}
        """The open `async with database.session()` blocks, keyed by global transaction id and task."""
        self._obsolete: dict[BranchId, asyncio.Future[None]] = {}
        self._cleanup_task: asyncio.Task[None] | None = None
        if not only_finishes:
            self.removers.append(lambda connection, horizon_ms: self.undo_table.remove_old(connection, horizon_ms))
        self.connections.connection_class = AuditedConnection
        install(self.engine)

    async def open(self, coordinator: str, *, creates_identity: bool = True) -> None:
        async with self.connections.control() as connection:
            tables = await self.connections.tables(connection)
            self._undo_isolation = await connection.run_sync(lambda plain: self.images.undo_isolation(SqlExecutor(plain)))
            await connection.commit()
            undo_table = UndoTable(self.dialect, self.images, tables)
            if not self._only_finishes:
                await undo_table.open(connection)
        self._undo = undo_table
        await super().open(coordinator, creates_identity=creates_identity)
        if creates_identity and not self._only_finishes:
            async with self.connections.control() as connection:
                self.lock_names = await self._exchange_names(connection)

    async def _exchange_names(self, connection: AsyncConnection) -> list[str]:
        """Records this declaration's name in the database, and returns all names that have been recorded there.

        Of any two processes, the later one sees the name of the other, so they share a lock key even if their names differ. The identity
        cannot replace the name in the keys, because older releases lock by name.
        """
        gid = f"names:{identity_digest(self.identity)}"  # It sorts after every real gid. A copy of the database inherits no names.
        select = text(f"SELECT branch FROM {self.tables.branches} WHERE gid = :gid")
        if self.name not in list(await connection.scalars(select, {"gid": gid})):
            insert = f"INSERT INTO {self.tables.branches} (gid, branch, phase, operation) VALUES (:gid, :name, 0, '')"
            await self.dialect.insert(connection, insert, {"gid": gid, "name": self.name})
            await connection.commit()
        return sorted({self.name, *await connection.scalars(select, {"gid": gid})})

    @property
    def undo_table(self) -> UndoTable:
        if self._undo is None:
            raise self.connections.bad("the database is not open yet; use it inside `async with coordinator:`")
        return self._undo

    def lock_keys(self, rows: Sequence[tuple[Table, Identity]]) -> Iterator[list[bytes]]:
        """Yields the keys of the global row locks for these rows, in one list for each name, because the size of a request is limited.

        Only the tables in the schema that stores this database's id get its scope. Another schema can have an id of its own.
        """
        scopes = dict.fromkeys(("", self.tables.schema.strip('`".')), row_scope(self._unique_id))
        for name in self.lock_names:
            keys = (
                scopes.get(table.root_schema or table.qualified_name[0], b"") + row_key(name, table.name, [image for _, image in identity])
                for table, identity in rows
            )
            yield list(dict.fromkeys(keys))

    # Phase one

    @asynccontextmanager
    async def session(self, branches: Branches) -> AsyncIterator[AsyncSession]:
        """Opens a session whose local transaction commits when the `async with` block ends. A nested session in the same task joins the
        outer one.
        """
        life, registrar = branches.life, branches.registrar
        key = life.gid, asyncio.current_task()
        branch: BranchId | None = None

        async def undo() -> None:
            if branch is not None and branch.branch in registrar.branches:
                if any(gid == life.gid for gid, _ in self._open_blocks):
                    raise own_refusal("another session of the database is open")
                await branches.withdraw(branch.branch)

        async with Child(life.scopes, Effect(f"a session of {self.name}", undo)):
            try:
                if (outer := self._open_blocks.get(key)) is not None:
                    yield outer.session
                    return
                await registrar.participants.open(self, life.log.id)
                life.check_open()
                branch = branches.next_branch(self.name)
                check_free = partial(row_locks.check_free, registrar)
                work = self._open_blocks[key] = await self.work(branch, timeout=life.left, check_free=check_free)
                try:
                    guard_objects(work.session.sync_session, branches, branch)
                    yield work.session
                    life.scopes.admit()  # After a rollback in another task, there is no point in committing.
                except GeneratorExit:  # A generator that is closed early counts as failed only if it has written something.
                    await work.abandon()
                    if not work.has_written:
                        return
                    raise
                except BaseException:
                    await work.abandon()
                    raise
                finally:
                    del self._open_blocks[key]
                await work.commit(partial(row_locks.lock, registrar, branch, self.name, wait_s=self.images.wait_s))
            except BaseException as error:
                life.fail(error)
                raise

    async def work(self, branch: BranchId, *, timeout: float, check_free: WaitForGlobalLocks) -> ATLocalTransaction:
        """Begins a local transaction."""
        check_branch(branch)
        transaction = await self.begin_for_application(None, timeout)
        assert transaction.connection.sync_connection is not None, "the transaction must be connected"
        adapted = cast(AdaptedConnection, transaction.connection.sync_connection.connection.dbapi_connection)

        async def wait(rows: list[tuple[Table, Identity]], wait_s: float) -> None:
            for keys in filter(None, self.lock_keys(rows)):
                await check_free(keys, wait_s=wait_s)

        def check(rows: list[tuple[Table, Identity]], wait_s: float) -> None:
            adapted.run_async(lambda _: wait(rows, wait_s))

        recorder = transaction.recorder = Recorder(self.images, transaction.connection.sync_connection, check)
        return ATLocalTransaction(self, branch, transaction, recorder)

    # Phase two

    async def unfinished(self, coordinator: str) -> dict[BranchId, Mode]:
        async with self.connections.control() as connection:
            await self.dialect.require_writable(connection)
            recorded = await self.undo_table.newest_branches(connection, coordinator, self.identity)
        found = {branch: Mode.AT for branch in recorded if branch.branch.partition(".")[0] == self.name}
        return found | await super().unfinished(coordinator) if self._only_finishes else found

    async def finish_again(self, branch: BranchId, mode: Mode, *, commit: bool) -> str:
        if mode != Mode.AT:
            return await super().finish_again(branch, mode, commit=commit)
        if not commit:
            return await self.undo(branch)
        await self.forget(branch)
        return ""

    async def undo(self, branch: BranchId) -> str:
        check_branch(branch)
        rollback = BranchRollback(self.images, self.undo_table, branch)
        try:
            return await self.in_local_transaction(rollback.run)
        except Refused as error:
            if "FOREIGN KEY constraint failed" not in str(error):
                raise
            await self.in_local_transaction(rollback.park)  # SQLite checks a deferred foreign key only at commit time.
            return f"not undone: {error}"

    async def forget(self, branch: BranchId) -> None:
        done = self._obsolete.setdefault(branch, asyncio.get_running_loop().create_future())
        if self._cleanup_task is None:
            self._cleanup_task = self.spawn(self._delete_obsolete_records())
        await asyncio.shield(done)

    async def _delete_obsolete_records(self) -> None:
        """Deletes obsolete undo records in batches, because each commit costs a disk write."""
        try:
            while self._obsolete:
                await asyncio.sleep(CLEANUP_DELAY_S)
                branches = dict(islice(self._obsolete.items(), CLEANUP_BATCH_MAX))
                self._obsolete = {branch: done for branch, done in self._obsolete.items() if branch not in branches}
                try:
                    transaction = await self.connections.begin(None, isolation=self._undo_isolation, timeout=ACTION_TIMEOUT_S)
                    await self.commit(transaction, _presumed_lost, self.undo_table.delete_statement(branches))
                except Exception as error:
                    for done in branches.values():
                        done.set_exception(self.connections.explained(error))
                        done.exception()  # Mark the exception as retrieved, because the waiter may have been cancelled.
                else:
                    for done in branches.values():
                        done.set_result(None)
        finally:
            self._cleanup_task = None

    async def in_local_transaction[T](self, work: Callable[[AsyncConnection], Awaitable[T]]) -> T:
        """Runs `work` in an internal local transaction, whose result is evidence (sql/evidence.py).

        `work` must be idempotent, because it can be retried even after the transaction has committed.
        """
        transaction = await self.connections.begin(None, isolation=self._undo_isolation, timeout=ACTION_TIMEOUT_S)
        try:
            result = await work(await transaction.session.connection())
        except BaseException as error:
            await asyncio.shield(self.spawn(transaction.rollback()))
            if isinstance(error, Exception):
                raise self.connections.explained(error) from error
            raise
        await asyncio.shield(self.spawn(self.commit(transaction, _presumed_lost, self.evidence.proof())))
        return result


async def _presumed_lost() -> bool:
    """Reports an idempotent transaction as not committed when the response to its COMMIT was lost, so that it is retried."""
    return False


class ATLocalTransaction:
    """One local transaction of an application, from its start until it commits."""

    def __init__(self, database: ATDatabase, branch: BranchId, transaction: OpenTransaction, recorder: Recorder) -> None:
        self.branch = branch
        self._database = database
        self._transaction = transaction
        self._recorder = recorder

    @property
    def session(self) -> AsyncSession:
        return self._transaction.session

    @property
    def has_written(self) -> bool:
        return bool(self._recorder.recorded)

    async def commit(self, lock: AcquireLocks) -> None:
        """Acquires the global row locks and commits the local transaction.

        If this method raises `Uncertain`, the outcome is unknown. Any other error means that nothing was committed.
        """
        database, transaction = self._database, self._transaction
        last = ""
        try:
            transaction.check()
            if self._recorder.refusal is None:
                await transaction.flush()
            if self._recorder.refusal is not None:
                raise self._recorder.refusal
            steps = self._recorder.steps()
            if (guard := self._recorder.guard()) is None:
                await transaction.connection.run_sync(self._finish, steps)
            if self.has_written:
                for keys in database.lock_keys(self._recorder.locked_rows()):
                    position = await lock(keys)
                last = database.in_own_role(database.undo_table.insert_statement(self.branch, position, pack(steps), database.identity))
            transaction.check()
        except BaseException as error:
            is_lost = isinstance(error, PendingRollbackError) and transaction.connection.invalidated
            await self.abandon()
            if is_lost:  # The application has caught the error that reported the loss.
                raise Unavailable(f"{database.connections}: the connection was lost before the commit; retry the transaction") from None
            raise
        last = "; ".join(filter(None, (guard, last)))
        try:
            await asyncio.shield(database.spawn(database.commit(transaction, self._has_committed, last, has_written=self.has_written)))
        except Refused as error:
            if (refusal := self._recorder.guard_refusal(error)) is not None:
                raise refusal from None
            raise

    def _finish(self, connection: Connection, steps: Sequence[UndoStep]) -> None:
        try:
            self._recorder.finish(steps)
        except connection.dialect.loaded_dbapi.Error as error:
            raise self._database.connections.explained(error) from error

    async def _has_committed(self) -> bool:
        """Determines whether the transaction committed, after the response to its COMMIT was lost."""
        database = self._database
        if not self.has_written:
            return True
        try:
            return not await database.in_local_transaction(lambda connection: database.undo_table.insert_tombstone(connection, self.branch))
        except Exception as error:
            raise Uncertain(f"branch {self.branch} may have committed: {database.connections.explained(error)}") from None

    async def abandon(self) -> None:
        with suppress(Exception):
            await asyncio.shield(self._database.spawn(self._transaction.rollback()))
