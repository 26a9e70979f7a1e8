"""A SQL database in distributed transactions.

The rule: what became of a branch is proved by the database alone. Its row in `quorate_branches` is visible: committed. It is prepared:
undecided. A tombstone stands in the row's place: rolled back, for good.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Literal, TypeVar, get_args

from sqlalchemy.engine import URL
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.clock import unix_ms
from quorate.errors import BadRequest, QuorateError, Refused, Unavailable, Uncertain
from quorate.transactions.records import began_ms
from quorate.transactions.resources import BranchId, DecidingResource, Finished, LocalResource, Operation, Work
from quorate.transactions.sql.branch import LocalWork, SqlWork
from quorate.transactions.sql.connections import Connections
from quorate.transactions.sql.dialect import Failure
from quorate.transactions.sql.open_transaction import OpenTransaction, Stage
from quorate.transactions.sql.tables import REMOVED_MAX, RETENTION_MS, Mark, Tables, row
from quorate.transactions.tasks import TaskOwner, wait_until_set

Mode = Literal["xa", "local", "at"]
T = TypeVar("T")

FINISH_S = 10.0
"""One attempt at carrying out a decision; the coordinator repeats it."""
FINISH_ATTEMPTS = 5
"""Between two looks at a branch somebody else may prepare or finish it."""
RUN_S = 30.0
"""How long a function waits for a lock, or for anything else between two statements."""
ABANDONED_MAX = 10_000
"""The decision follows at once; this many may be without one, some 3 MB."""
CLEANING_S = 600.0
"""Between two looks for old rows."""
MARGIN_MS = 24 * 3_600_000
"""Rows are not relied on for a day before they may be removed: clocks differ, and so do the nodes of a cluster of databases."""
CLEANED_S = 5.0
"""How long closing waits for the one that is under way."""
TOMBSTONE_S = 0.5
"""How long a rollback waits for a PREPARE that is just being made."""


class SqlDatabase(DecidingResource, LocalResource, TaskOwner):
    """Made from an address, or from an AsyncEngine, which is left open."""

    def __init__(self, name: str, database: str | URL | AsyncEngine, *, mode: Mode = "xa") -> None:
        super().__init__()
        self.connections = Connections(name, database)
        if mode not in get_args(Mode):
            raise self.connections.bad(f'mode must be "xa", "at" or "local", got {mode!r}. TCC actions use mode="local"')
        self.name = name
        self.mode = mode
        self.dialect = self.connections.dialect
        self.has_details = self.dialect.is_prepared_bound and mode == "xa"
        self.decides = self.asks_for_decisions = self.settles = mode == "local"
        self.works: dict[BranchId, SqlWork] = {}
        """The branches whose connections are open here."""
        self._abandoned: dict[BranchId, bool] = {}
        """Branches that were rolled back here before they were prepared: nobody has to ask the database about them."""
        self._tables: Tables | None = None
        self._isolation: str | None = None
        self._role_reset = ""
        self.removers: list[Callable[[AsyncConnection], Awaitable[int]]] = []
        """Each removes old rows of another table of ours, and says how many: REMOVED_MAX, if there may be more."""
        self._cleaning: asyncio.Task[None] | None = None
        self._closing: asyncio.Event
        if mode == "xa" and not self.dialect.has_xa:
            raise self.connections.bad(f'{self.dialect.label} cannot prepare transactions: declare it with mode="local"')

    @property
    def engine(self) -> AsyncEngine:
        return self.connections.engine

    def __repr__(self) -> str:
        return f"<SqlDatabase {self.name} {self.mode} {self.engine.url.render_as_string(hide_password=True)}>"

    async def open(self, coordinator: str) -> None:
        if BranchId.parse(str(BranchId(coordinator, "0" * 32, "x"))) is None:
            raise BadRequest(f"a coordinator's id has 16 hexadecimal digits, unlike {coordinator!r:.80}")
        async with self.connections.control() as connection:
            try:
                tables = await self.connections.tables(connection)
                if self.mode == "xa":
                    await self.dialect.check_xa(connection)
                    await tables.check_recovery(connection)
                self._role_reset = await self.dialect.role_reset(connection)
                await connection.commit()
                known = await tables.open(connection, coordinator)
                if self.settles and known == coordinator:
                    self.identity = f"{self.name}:{await tables.identity(connection)}"
            except BadRequest as error:
                raise self.connections.bad(str(error)) from None
        if known != coordinator:
            raise self.connections.bad(
                f"coordinator {known} works with it, and this is {coordinator}: two would not see each other's transactions. Use the first "
                f"one's cluster or data folder; if that is gone for good, run: DELETE FROM {tables.coordinator};"
            )
        self._isolation = await self.connections.isolation()
        self._tables = tables
        if self._cleaning is None:
            self._closing = asyncio.Event()
            self._cleaning = asyncio.get_running_loop().create_task(self._clean(tables, self._closing))

    async def _clean(self, tables: Tables, closing: asyncio.Event) -> None:
        while not closing.is_set():
            found = 0
            with suppress(QuorateError):  # what cannot be removed now is found again
                async with self.connections.control() as connection:
                    found = await tables.remove_old(connection, unix_ms())
                    for remove in self.removers:
                        found = max(found, await remove(connection))
            if found < REMOVED_MAX:
                await wait_until_set(closing, CLEANING_S)

    async def close(self) -> None:
        if self._cleaning is not None:
            self._closing.set()
            await asyncio.wait([self._cleaning], timeout=CLEANED_S)  # SQLAlchemy logs an error where a statement is cancelled
            self._cleaning.cancel()
            await asyncio.wait([self._cleaning])
            self._cleaning = None
        await asyncio.gather(*(work.leave() for work in list(self.works.values())))
        await self._wait_for_spawned()
        await self.connections.close()

    # Branches

    async def begin(self, branch: BranchId, *, timeout: float) -> Work:
        row(branch, Mark.PREPARE)
        if self.mode == "local":
            return LocalWork(self, branch, await self.begin_for_application(None, timeout))
        transaction = await self.begin_for_application(branch, timeout)
        if branch in self.works:
            await transaction.rollback()
            raise self.connections.bad(f"branch {branch} is open in this process already")
        work = self.works[branch] = SqlWork(self, branch, transaction)
        return work

    async def begin_for_application(self, branch: BranchId | None, timeout: float) -> OpenTransaction:
        """Begins an XA branch or a local transaction whose session the application uses."""
        return await self.connections.begin(branch, isolation=self._isolation, timeout=timeout, for_application=True)

    def in_own_role(self, statement: str = "") -> str:
        """`statement`, preceded by what undoes the application's SET ROLE. For the end of a transaction."""
        return "; ".join(filter(None, (self._role_reset, statement)))

    async def prepare(self, transaction: OpenTransaction, branch: BranchId) -> None:
        await self.dialect.prepare(transaction.send, branch, self.in_own_role(self.tables.marker(branch)))

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> Finished:
        row(branch, Mark.PREPARE)
        try:
            async with asyncio.timeout(FINISH_S):
                if self._abandoned.pop(branch, False) and not commit:
                    return Finished.ROLLED_BACK
                work = self.works.pop(branch, None)
                # A rollback that a crash would undo goes on to its tombstone: the coordinator is about to forget the branch.
                if work is not None and await work.finish(commit=commit) and (commit or self.dialect.is_rollback_durable):
                    return Finished.COMMITTED if commit else Finished.ROLLED_BACK
                async with self.connections.control() as connection:
                    return await self._finish(connection, branch, commit, details)
        except TimeoutError as error:
            raise self.connections.explained(error) from None

    async def _finish(self, connection: AsyncConnection, branch: BranchId, commit: bool, details: Mapping[str, str | int]) -> Finished:
        """From a connection that has nothing to do with the branch."""
        send = await self.dialect.sender_of(connection)
        for _ in range(FINISH_ATTEMPTS):
            try:
                await self.dialect.finish(send, branch, commit=commit, is_own=False)
                if commit:
                    return Finished.COMMITTED
            except Exception as error:
                if self.dialect.failure(error) not in (Failure.UNKNOWN_BRANCH, Failure.BLOCKED):
                    raise
            if str(branch) in await self.dialect.prepared(connection):  # held by another connection, or prepared just now
                await self.dialect.free(connection, details)
                continue
            try:
                if not commit:
                    await self.dialect.begin(send, None, isolation=None, timeout=TOMBSTONE_S)
                    await self.tables.insert(connection, row(branch, Mark.ROLLBACK))
                    await self.dialect.commit(send)
                written_by = await self.tables.written_by(connection, row(branch, Mark.PREPARE))
            except Exception as error:
                if self.dialect.failure(error) is not Failure.BLOCKED:
                    raise
                await self.dialect.rollback(send, None)  # the branch's own row is being written: it is prepared by now, or will be
                continue
            if written_by == Mark.PREPARE:
                return Finished.COMMITTED if commit else Finished.HEURISTIC
            return Finished.HEURISTIC if commit else Finished.ROLLED_BACK
        raise Unavailable(f"{self.connections}: another connection holds branch {branch}; repeat it later")

    async def prepared(self) -> list[BranchId]:
        async with self.connections.control() as connection:
            names = await self.dialect.prepared(connection)
        return [branch for name in names if (branch := BranchId.parse(name)) is not None]

    async def settle(self, branch: BranchId) -> bool:
        tombstone = row(branch, Mark.ROLLBACK)
        if began_ms(branch.gid) < unix_ms() - RETENTION_MS + MARGIN_MS:
            raise self.connections.bad(f"branch {branch} is older than the rows that would prove its commit")
        transaction = await self.connections.begin(None, isolation=self._isolation, timeout=FINISH_S)
        try:
            connection = await transaction.session.connection()
            if not await self.tables.insert(connection, tombstone):
                return await self.tables.written_by(connection, tombstone) == Mark.COMMIT
            await self.dialect.commit(transaction.send)
            transaction.stage = Stage.ENDED
            await transaction.release()
            return False
        except Exception as error:
            raise self.connections.explained(error) from None
        finally:
            await transaction.rollback()

    # Functions that take effect at once

    async def run(self, branch: BranchId, operation: Operation, work: Callable[[AsyncSession], Awaitable[T]]) -> T | None:
        transaction = await self.begin_for_application(None, RUN_S)
        result = None
        try:
            try:
                is_admitted = await _admit(self.tables, transaction.connection, branch, operation)
            except Exception as error:
                raise self.connections.explained(error) from None
            if is_admitted:
                result = await work(transaction.session)
                await transaction.flush()
        except BaseException:
            await asyncio.shield(self.spawn(transaction.rollback()))
            raise
        await asyncio.shield(self.spawn(self.commit(transaction, lambda: self._has_committed(branch, operation), self.in_own_role())))
        return result

    async def commit(self, transaction: OpenTransaction, has_committed: Callable[[], Awaitable[bool]], last: str = "") -> None:
        """A local transaction, after the statement `last`. `has_committed` finds out after the answer was lost."""
        try:
            async with asyncio.timeout(transaction.timeout):
                await self.dialect.commit(transaction.send, last)
        except Exception as error:
            explained = self.connections.explained(error)
            if self.dialect.failure(error) is not Failure.LOST:
                await transaction.rollback()
                raise explained from None
            await transaction.lose()
            if not await has_committed():
                raise explained from None
        else:
            transaction.stage = Stage.ENDED
            await transaction.release()

    async def _has_committed(self, branch: BranchId, operation: Operation) -> bool:
        """After the answer to COMMIT was lost. Its row cannot be written again if it did, and until it has ended the attempt waits."""
        try:
            transaction = await self.connections.begin(None, isolation=self._isolation, timeout=RUN_S)
            try:
                connection = await transaction.session.connection()
                return not await self.tables.insert(connection, row(branch, Mark(operation.value)))
            finally:
                await transaction.rollback()
        except Exception as error:
            said = self.connections.explained(error)
            raise Uncertain(f"branch {branch}: its {operation.value} may have taken effect; repeat it: {said}") from None

    # For its branches

    @property
    def tables(self) -> Tables:
        if self._tables is None:
            raise self.connections.bad("it is not open yet")
        return self._tables

    def abandoned(self, branch: BranchId) -> None:
        if len(self._abandoned) >= ABANDONED_MAX:
            del self._abandoned[next(iter(self._abandoned))]
        self._abandoned[branch] = True


async def _admit(tables: Tables, connection: AsyncConnection, branch: BranchId, operation: Operation) -> bool:
    """Records a TCC operation at the start of its local transaction, and returns whether its function has to run.

    Raises Refused for a Try after its Cancel, and BadRequest for an order that no coordinator gives. It always inserts before it reads, so
    one of two concurrent calls waits for the other, and neither locks a gap that the other needs."""
    own, tried = row(branch, Mark(operation.value)), row(branch, Mark.TRY)
    if not await tables.insert(connection, own):
        before = await tables.written_by(connection, own)
        if before == own.operation:
            return False
        if operation is Operation.TRY:
            raise Refused(f"branch {branch} was cancelled before it was tried")
        raise BadRequest(f"branch {branch}: {operation.value} after {before}")
    if operation is Operation.CANCEL:
        return not await tables.insert(connection, own._replace(phase=tried.phase))  # nothing was tried, and now never will be
    if operation is Operation.CONFIRM and await tables.written_by(connection, tried) != Mark.TRY:
        raise BadRequest(f"branch {branch}: nothing was tried, so there is nothing to confirm")
    return True
