"""A local transaction whose commit decides the whole, because nothing else in it could say no.

The rule: a row in `quorate_branches` is written in it, so whether it has committed can be told for as long as that row is kept. Whoever
asks before it has committed puts a tombstone in that place, at which it fails.
"""

import asyncio
from typing import TYPE_CHECKING

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Refused, Uncertain
from quorate.transactions.resources import BranchId, Work
from quorate.transactions.sql.dialect import ENDED_UNSEEN, Failure
from quorate.transactions.sql.tables import Mark, is_tombstone
from quorate.transactions.sql.transaction import OpenTransaction, Stage

if TYPE_CHECKING:
    from quorate.transactions.sql.database import SqlDatabase


class LocalWork(Work):
    """Its session is an AsyncSession."""

    def __init__(self, database: "SqlDatabase", branch: BranchId, transaction: OpenTransaction) -> None:
        self._database = database
        self._branch = branch
        self._transaction = transaction

    @property
    def session(self) -> AsyncSession:
        return self._transaction.session

    @property
    def leftover(self) -> str:
        return self._transaction.leftover

    async def prepare(self) -> None:
        """Everything but the COMMIT."""
        transaction, database = self._transaction, self._database
        await transaction.flush()
        try:
            await transaction.send(database.in_own_role(database.tables.marker(self._branch, Mark.COMMIT)))
        except asyncio.CancelledError:
            await transaction.revoke()  # The reply is still due, so the connection cannot be used again.
            raise
        except Exception as error:
            if is_tombstone(error, self._branch):
                raise Refused(f"branch {self._branch} was taken for left and rolled back, before it could commit") from None
            raise database.connections.explained(error) from None

    async def commit(self) -> None:
        # Half-way through, a cancellation would leave the outcome unknown.
        await asyncio.shield(self._database.spawn(self._commit()))

    async def _commit(self) -> None:
        transaction, database = self._transaction, self._database
        try:
            async with asyncio.timeout(transaction.timeout):
                await database.dialect.commit(transaction.send)
        except Exception as error:
            explained = database.connections.explained(error)
            if database.dialect.failure(error) is not Failure.LOST:
                await transaction.rollback()
                if explained.message == ENDED_UNSEEN:
                    transaction.leftover = ENDED_UNSEEN
                raise explained from None
            await transaction.lose()
            try:
                has_committed = await database.settle(self._branch)
            except QuorateError as unknown:
                raise Uncertain(f"the answer to COMMIT was lost, and the database cannot be asked: {unknown}") from None
            if not has_committed:
                raise explained from None
        else:
            transaction.stage = Stage.ENDED
            await transaction.release()

    async def abandon(self) -> None:
        await asyncio.shield(self._database.spawn(self._transaction.rollback()))
