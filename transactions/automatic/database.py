"""A database in the AT mode: local transactions that commit at once, and what undoes them."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import islice
from typing import TypeVar

from sqlalchemy.engine import URL, Connection
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.util import await_only

from quorate.cluster.runtime.clock import unix_ms
from quorate.cluster.wire.errors import Unavailable, Uncertain
from quorate.transactions.automatic.catalogue import Table
from quorate.transactions.automatic.dialects import IMAGES
from quorate.transactions.automatic.images import Record, Row
from quorate.transactions.automatic.recorder import Recorder, install
from quorate.transactions.automatic.rows import Rows
from quorate.transactions.automatic.statement import Kind, Statement, refused
from quorate.transactions.automatic.undo import Rules, described, undo
from quorate.transactions.automatic.undo_table import UndoTable
from quorate.transactions.databases.database import RUN_S, SqlDatabase
from quorate.transactions.databases.tables import Mark, row
from quorate.transactions.databases.transaction import OpenTransaction
from quorate.transactions.resources import BranchId, UndoingResource
from quorate.transactions.row_locks import row_key

T = TypeVar("T")

KNOWN_S = 60.0
"""How long what the catalogue says of a table is believed."""
KNOWN_MAX = 2_000
"""Statements whose tables are known."""
FORGET_S = 0.05
"""How long an undo record that is not needed any more waits for others, to be removed in one transaction."""
FORGOTTEN_MAX = 200
"""In one statement."""

Lock = Callable[[list[bytes]], Awaitable[int]]
"""Takes the global locks of rows, and registers the branch; its place."""


class AutomaticDatabase(SqlDatabase, UndoingResource):
    """Made from an address, or from an AsyncEngine, which is left open."""

    rules = Rules()
    """Only tests of what a rule is for set others."""

    def __init__(self, name: str, database: str | URL | AsyncEngine, *, only_finishes: bool = False) -> None:
        """`only_finishes`: what needs an undo table has made it."""
        super().__init__(name, database, mode="at")
        self._only_finishes = self.settles = only_finishes
        self.images = IMAGES[self.engine.dialect.name]()
        self._undo: UndoTable | None = None
        self._known: dict[Statement, tuple[float, Table]] = {}
        self._forgotten: dict[BranchId, asyncio.Future[None]] = {}
        self._forgetting: asyncio.Task[None] | None = None
        if not only_finishes:
            self.removers.append(self._remove_old)
        install(self.engine)

    async def open(self, coordinator: str) -> None:
        async with self.connections.control() as connection:
            tables = await self.connections.tables(connection)
            await connection.commit()
            undo_table = UndoTable(self.dialect, self.images, tables)
            if not self._only_finishes:
                await undo_table.open(connection)
        self._undo = undo_table
        await super().open(coordinator)

    async def _remove_old(self, connection: AsyncConnection) -> int:
        return await self.undo_table.remove_old(connection, unix_ms())

    @property
    def undo_table(self) -> UndoTable:
        if self._undo is None:
            raise self.connections.bad("it is not open yet")
        return self._undo

    def table(self, connection: Connection, statement: Statement) -> Table:
        """What the statement writes. BadRequest if that could not be undone."""
        now = time.monotonic()
        known = self._known.get(statement)
        if known is not None and now < known[0]:
            return known[1]
        if statement.table.casefold().startswith("quorate_") and statement.kind is not Kind.LOCKING_READ:
            raise refused(
                statement.table, "an outbox publishes after the local commit, before the transaction is decided; send to a topic instead"
            )
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        table = self.images.table(connection, statement.schema, statement.table, is_exact=statement.is_quoted)
        self.images.check(connection, table, statement)
        self._known[statement] = now + KNOWN_S, table
        return table

    # Phase one

    async def work(self, branch: BranchId, *, timeout: float, check_free: Callable[[list[bytes]], Awaitable[None]]) -> "LocalWork":
        """A local transaction. `check_free` waits until no other transaction has these rows."""
        row(branch, Mark.TRY)
        transaction = await self.begin_for_application(None, timeout)

        def check(keys: list[Row], table: Table) -> None:
            await_only(check_free([row_key(self.name, table.name, key) for key in keys]))

        transaction.recorder = recorder = Recorder(self.images, self.table, check)
        return LocalWork(self, branch, transaction, recorder)

    # Phase two

    async def undo(self, branch: BranchId) -> str:
        row(branch, Mark.TRY)
        try:
            return await self._locally(lambda connection: self._undo_in(connection, branch))
        except IntegrityError as error:
            # What others have written since needs what the branch has written: it cannot be taken back as it is.
            await self._locally(lambda connection: self._park(connection, branch))
            return f"not undone: {self.connections.explained(error)}"

    async def _undo_in(self, connection: AsyncConnection, branch: BranchId) -> str:
        table = self.undo_table
        if self.rules.leaves_tombstones() and await table.bury(connection, branch):
            return ""
        found = await table.find(connection, branch)
        if found is None or not found.changes:
            return ""
        record = Record.unpack(found.changes)

        def take_back(connection: Connection) -> str:
            with self.images.as_written(connection, found.settings):
                return described(undo(self.images, connection, record, self.rules))

        difference = await connection.run_sync(take_back)
        if difference:
            await self._park(connection, branch)
        else:
            await self._check_latest(connection, branch, found.place)
            await table.remove(connection, [branch])
        return difference

    async def _check_latest(self, connection: AsyncConnection, branch: BranchId, place: int) -> None:
        """Unavailable if a later branch of the transaction is to be undone first. Another process may have that one, and rows that look as
        this branch has left them, or found them, may still be what the other was built on. Asked once the rows are locked."""
        if (later := await self.undo_table.later(connection, branch, place)) is not None:
            raise Unavailable(
                f"{later} is undone first; if an operator has resolved it, delete its row in {self.undo_table.name} (gid {branch.gid})"
            )

    async def _park(self, connection: AsyncConnection, branch: BranchId) -> None:
        found = await self.undo_table.find(connection, branch)
        if found is not None:
            await self._check_latest(connection, branch, found.place)
            await self.undo_table.park(connection, branch)

    async def forget(self, branch: BranchId) -> None:
        done = self._forgotten.setdefault(branch, asyncio.get_running_loop().create_future())
        if self._forgetting is None:
            self._forgetting = self.spawn(self._forget())
        await asyncio.shield(done)

    async def _forget(self) -> None:
        """Undo records are removed together: each commit costs a write to the disk."""
        try:
            while self._forgotten:
                await asyncio.sleep(FORGET_S)
                branches = dict(islice(self._forgotten.items(), FORGOTTEN_MAX))
                self._forgotten = {branch: done for branch, done in self._forgotten.items() if branch not in branches}
                try:
                    await self._locally(lambda connection, found=list(branches): self.undo_table.remove(connection, found))  # type: ignore[misc]
                except Exception as error:
                    for done in branches.values():
                        done.set_exception(self.connections.explained(error))
                        done.exception()  # whoever waited may be gone
                else:
                    for done in branches.values():
                        done.set_result(None)
        finally:
            self._forgetting = None

    async def _locally(self, work: Callable[[AsyncConnection], Awaitable[T]]) -> T:
        """In a transaction of ours. May be repeated, also after its commit."""
        transaction = await self.connections.begin(None, isolation=self._isolation, timeout=RUN_S)
        try:
            result = await work(await transaction.session.connection())
        except BaseException as error:
            await asyncio.shield(self.spawn(transaction.rollback()))
            if isinstance(error, Exception) and not isinstance(error, IntegrityError):
                raise self.connections.explained(error) from error
            raise

        async def has_committed() -> bool:
            return False

        await asyncio.shield(self.spawn(self.commit(transaction, has_committed)))
        return result


def _read_nothing(table: Table, columns: tuple[str, ...], keys: Sequence[Row]) -> list[Row]:
    raise AssertionError(f"{table.name}: the statements have returned all images")


class LocalWork:
    """One local transaction of an application, until it has committed."""

    def __init__(self, database: AutomaticDatabase, branch: BranchId, transaction: OpenTransaction, recorder: Recorder) -> None:
        self.branch = branch
        self._database = database
        self._transaction = transaction
        self._recorder = recorder

    @property
    def session(self) -> AsyncSession:
        return self._transaction.session

    @property
    def has_written(self) -> bool:
        return bool(self._recorder.changes.made)

    async def commit(self, lock: Lock) -> None:
        """Take the global locks, then commit. After an error nothing of it is done; Uncertain if that is not known."""
        database, transaction = self._database, self._transaction
        last = ""
        try:
            transaction.check()
            if self._recorder.refusal is not None:
                raise self._recorder.refusal
            await transaction.flush()
            if self._recorder.needs_reading:
                record = await transaction.connection.run_sync(self._record)
            else:
                record = self._recorder.changes.record(_read_nothing)
            if record.steps:
                place = await lock(self._recorder.changes.keys(database.name))
                last = database.undo_table.adding(self.branch, place, record.pack())
            transaction.check()
        except BaseException:
            await self.abandon()
            raise
        await asyncio.shield(database.spawn(database.commit(transaction, self._has_committed, last)))

    def _record(self, connection: Connection) -> Record:
        self._recorder.finish(connection)
        return self._recorder.changes.record(Rows(self._database.images, connection).read)

    async def _has_committed(self) -> bool:
        """After the answer was lost."""
        database = self._database
        if not self.has_written:
            return True
        try:
            return not await database._locally(lambda connection: database.undo_table.bury(connection, self.branch))
        except Exception as error:
            raise Uncertain(f"branch {self.branch} may have committed: {database.connections.explained(error)}") from None

    async def abandon(self) -> None:
        with suppress(Exception):
            await asyncio.shield(self._database.spawn(self._transaction.rollback()))
