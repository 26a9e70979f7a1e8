"""A database branch in the process that runs it, from its first statement to its commit or rollback."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Protocol

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Uncertain, own_refusal
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import ENDED_UNSEEN, Dialect, Failure
from quorate.transactions.application.sql.open_transaction import OpenTransaction, SessionStage, discard
from quorate.transactions.application.sql.tables import Mark, Tables, is_tombstone
from quorate.transactions.model.resources import BranchId, BranchResult, Work

CONNECTION_HOLD_S = 5.0
"""How long a prepared branch keeps its connection for reuse in phase two. After this time, the connection is released for other work."""


class Owner(Protocol):
    """The interface that a branch needs from its database. `SqlDatabase` implements and documents it."""

    connections: Connections
    dialect: Dialect
    works: dict[BranchId, SqlWork]

    @property
    def tables(self) -> Tables: ...
    def in_own_role(self, statement: str) -> str: ...
    def abandoned(self, branch: BranchId) -> None: ...
    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]: ...
    async def prepare(self, transaction: OpenTransaction, branch: BranchId) -> None: ...
    async def is_prepared(self, branch: BranchId) -> bool: ...
    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult: ...
    async def settle(self, branch: BranchId) -> bool: ...
    async def commit(self, transaction: OpenTransaction, has_committed: Callable[[], Awaitable[bool]]) -> None: ...


class _BranchWork(Work):
    def __init__(self, database: Owner, branch: BranchId, transaction: OpenTransaction) -> None:
        self._database = database
        self._branch = branch
        self._transaction = transaction
        transaction.writes.become_branch()

    @property
    def session(self) -> AsyncSession:
        return self._transaction.session

    @property
    def leftover(self) -> str:
        return self._transaction.leftover

    @property
    def has_written(self) -> bool:
        return self._transaction.writes.has_written

    async def flush(self) -> None:
        await self._transaction.flush_objects()


class SqlWork(_BranchWork):
    """An XA branch. Once the branch is removed from `SqlDatabase.works`, another task or process is responsible for finishing it."""

    def __init__(self, database: Owner, branch: BranchId, transaction: OpenTransaction) -> None:
        super().__init__(database, branch, transaction)
        self.details = transaction.details
        self._preparing: asyncio.Task[None] | None = None
        self._held: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<SqlWork {self._branch} {self._transaction.stage.name}>"

    async def prepare(self) -> None:
        """Prepares the branch.

        Raises Uncertain if the response was lost and the database is unreachable. Calling this method again then checks whether the branch
        was prepared.
        """
        if self._preparing is None:
            self._preparing = self._database.spawn(self._prepare())
        elif self._preparing.done() and isinstance(self._preparing.exception(), Uncertain):
            self._preparing = self._database.spawn(self._check_prepared())
        # Cancelling a PREPARE would leave its outcome unknown, so it is shielded, and `finish` waits for it.
        await asyncio.shield(self._preparing)

    async def _prepare(self) -> None:
        transaction, database = self._transaction, self._database
        is_flushed = False
        try:
            async with asyncio.timeout(transaction.timeout):
                await transaction.flush(closes=True)
                is_flushed = True
                await database.prepare(transaction, self._branch)
        except BaseException as error:
            if not is_flushed:
                await self._roll_back()
            if not is_flushed or not isinstance(error, Exception):
                raise
            if database.dialect.failure(error) is Failure.LOST:
                database.works.pop(self._branch, None)
                await transaction.lose()
                await self._check_prepared()
                return
            await self._roll_back()
            if is_tombstone(error, self._branch):
                raise own_refusal(f"branch {self._branch} was rolled back before it was prepared") from None
            raise database.connections.explained(error) from None
        transaction.stage = SessionStage.PREPARED
        self._hold()

    def _hold(self) -> None:
        if self._branch in self._database.works and self._transaction.stage is SessionStage.PREPARED:
            self._held = asyncio.get_running_loop().call_later(CONNECTION_HOLD_S, lambda: self._database.spawn(self.leave()))

    async def _check_prepared(self) -> None:
        """Finds out whether a PREPARE succeeded when its response has been lost. If the branch is not prepared, this method ensures that it
        can never be prepared.
        """
        try:
            if await self._database.is_prepared(self._branch):
                return
            finished = await self._database.finish(self._branch, commit=False, details=self.details)
        except QuorateError as error:
            raise Uncertain(f"it is unknown whether branch {self._branch} was prepared: {error}") from None
        raise own_refusal(
            f"the connection was lost before branch {self._branch} was prepared; the outcome of the branch is {finished.value!r}"
        )

    async def abandon(self) -> None:
        if self._preparing is not None:
            with suppress(Exception):
                await asyncio.shield(self._preparing)
        await asyncio.shield(self._database.spawn(self._roll_back()))

    async def _roll_back(self) -> None:
        if self._transaction.stage in (SessionStage.OPEN, SessionStage.GIVEN_UP):
            await self._transaction.rollback()
            if self._database.works.pop(self._branch, None) is self:
                self._database.abandoned(self._branch)

    async def finish(self, *, commit: bool) -> bool:
        """Commits or rolls back the branch on its own connection.

        Returns False if that is not possible, in which case the caller must finish the branch on another connection. The caller must
        already have removed the branch from `works`.
        """
        if self._preparing is not None and not self._preparing.done():
            try:
                await asyncio.wait([self._preparing])
            except asyncio.CancelledError:
                self._database.works[self._branch] = self
                self._hold()
                raise
        if self._held is not None:
            self._held.cancel()
        transaction, dialect = self._transaction, self._database.dialect
        if transaction.stage is not SessionStage.PREPARED:
            await transaction.revoke()
            return False
        try:
            transaction.leftover = await dialect.finish(transaction.send, self._branch, commit=commit, is_own=True)
        except BaseException as error:
            await discard(transaction.connection)
            if not isinstance(error, Exception):
                raise
            return False
        transaction.stage = SessionStage.ENDED
        if dialect.is_release_local:
            await transaction.release()
        else:
            self._database.spawn(transaction.release())  # The driver sends a ROLLBACK first, which the caller need not wait for.
        return True

    async def leave(self) -> None:
        """Releases the connection. A prepared branch stays prepared, and any process can finish it."""
        if self._database.works.pop(self._branch, None) is not self:
            return
        if self._held is not None:
            self._held.cancel()
        if self._transaction.stage is not SessionStage.PREPARED:
            await self._transaction.rollback()
        elif self._database.dialect.is_prepared_bound:
            await discard(self._transaction.connection)
        else:
            await self._transaction.release()


class LocalWork(_BranchWork):
    """A local transaction whose commit decides the global transaction, because no other branch can vote no.

    The transaction inserts a row into `quorate_branches`. For as long as that row is retained, the row proves that the transaction
    committed. A process that checks the outcome before the commit inserts a tombstone with the same key, which makes the commit fail.
    """

    async def prepare(self) -> None:
        """Flushes the session and writes the commit marker, so that only the COMMIT remains."""
        transaction, database = self._transaction, self._database
        await transaction.flush()
        try:
            await transaction.send(database.in_own_role(database.tables.marker(self._branch, Mark.COMMIT)))
        except asyncio.CancelledError:
            await transaction.revoke()  # The response is still pending, so the connection cannot be reused.
            raise
        except Exception as error:
            if is_tombstone(error, self._branch):
                raise own_refusal(f"branch {self._branch} was presumed abandoned and rolled back before it could commit") from None
            raise database.connections.explained(error) from None

    async def commit(self) -> None:
        # Cancelling a COMMIT would leave its outcome unknown.
        await asyncio.shield(self._database.spawn(self._commit()))

    async def _commit(self) -> None:
        try:
            await self._database.commit(self._transaction, self._has_committed)
        except QuorateError as error:
            if error.details.get("has_ended_early"):
                self._transaction.leftover = ENDED_UNSEEN
            raise

    async def _has_committed(self) -> bool:
        try:
            return await self._database.settle(self._branch)
        except QuorateError as unknown:
            raise Uncertain(f"COMMIT was not acknowledged, and checking whether the transaction committed also failed: {unknown}") from None

    async def abandon(self) -> None:
        await asyncio.shield(self._database.spawn(self._transaction.rollback()))
