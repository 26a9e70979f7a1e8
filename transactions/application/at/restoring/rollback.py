"""Rolls back one branch in a single local transaction.

The rollback finds the branch's record in `quorate_undo` and applies it. If every change was undone, the record is deleted. Otherwise, the
record is rewritten to hold only the remaining changes.
"""

from contextlib import suppress

from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest, Unavailable
from quorate.transactions.application.at.capturing.capture import CaptureContext
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.at.record import FORMAT, UndoStep, check_record_size, decode, pack, steps_of
from quorate.transactions.application.at.restoring import format_1
from quorate.transactions.application.at.restoring.undo import UndoPass, undo
from quorate.transactions.application.at.restoring.writer import NotRestored, attempt
from quorate.transactions.application.at.sql import SqlExecutor
from quorate.transactions.application.at.undo_table import PARKED, UndoLogRow, UndoTable
from quorate.transactions.model.resources import BranchId


class BranchRollback:
    """The rollback of one branch. It is idempotent, even if several processes run it concurrently."""

    def __init__(self, images: ImageDialect, table: UndoTable, branch: BranchId) -> None:
        self._images = images
        self._table = table
        self._branch = branch

    async def run(self, connection: AsyncConnection) -> str:
        """Rolls the branch back. Returns a description of the rows that were not restored, or an empty string if all rows were restored."""
        table, branch = self._table, self._branch
        # The undo of a later branch may update this record. Check the order first, so that the record is not locked while waiting for that
        # branch's rows.
        positions = dict(await table.branches(connection, branch.gid, after=PARKED - 1))
        position = positions.pop(branch.branch, PARKED)
        self._check_latest([name for name, other in positions.items() if other > position != PARKED])
        # Look for the record first. In InnoDB, a tombstone insert that fails as a duplicate takes a shared lock, which would deadlock two
        # undos of the same branch.
        found = await table.find(connection, branch)
        if found is None and await table.may_have_lost(connection, branch):
            return f"not undone: its undo record may have been in {table.name} when that table was dropped"
        if found is None and not await table.insert_tombstone(connection, branch):
            found = await table.find(connection, branch)  # The branch has committed in the meantime.
        if found is None or not found.changes:
            return ""
        names = [name for name, other in positions.items() if other == PARKED != found.position]
        parked = [await table.find(connection, branch._replace(branch=name)) for name in names]
        try:
            done = await connection.run_sync(self._undo, found, [each for each in parked if each is not None])
        except NotRestored as reason:
            await self.park(connection)
            return f"not undone: {reason}"
        await self._check_still_latest(connection, found)
        if done.has_overridden:
            for name in (name for name, other in positions.items() if other != PARKED):
                await self._adjust(connection, branch._replace(branch=name), done)
        if done.remaining:
            await table.rewrite(connection, branch, PARKED, pack(done.remaining))
        else:
            await table.remove(connection, [branch])
        return done.description

    async def park(self, connection: AsyncConnection) -> None:
        """Marks the whole undo record as `PARKED`, which leaves it for an operator to resolve."""
        if (found := await self._table.find(connection, self._branch)) is not None:
            await self._check_still_latest(connection, found)
            await self._table.park(connection, self._branch)

    def _undo(self, connection: Connection, found: UndoLogRow, parked: list[UndoLogRow]) -> UndoPass:
        capture = CaptureContext(self._images, connection)
        done = undo(capture, _steps(capture, found), [step for each in parked for step in _steps(capture, each)])
        try:
            check_record_size(capture.sql, done.remaining)
        except BadRequest as error:  # The limit has been lowered. The record cannot be rewritten, so it must stay true as it is.
            capture.sql.execute("ROLLBACK TO SAVEPOINT quorate_undo")
            raise NotRestored(error.message) from None
        return done

    async def _adjust(self, connection: AsyncConnection, earlier: BranchId, done: UndoPass) -> None:
        """Updates an earlier branch's undo record with the values that triggers set during this undo."""
        found = await self._table.find(connection, earlier)
        if found is not None and found.changes:
            steps = await connection.run_sync(lambda connection: _steps(CaptureContext(self._images, connection), found))
            adjusted = [done.adjusted(step) for step in reversed(steps)][::-1]
            if adjusted != steps:
                with suppress(BadRequest):  # The undo of the earlier branch then reports the triggers' values as differences.
                    await connection.run_sync(lambda connection: check_record_size(SqlExecutor(connection), adjusted))
                    await self._table.rewrite(connection, earlier, found.position, pack(adjusted))

    async def _check_still_latest(self, connection: AsyncConnection, found: UndoLogRow) -> None:
        """Checks again that the global transaction has no later branch that must be undone first.

        Until the undo has locked its rows, another process can commit a later branch that depends on those rows.
        """
        if found.position != PARKED:
            later = await self._table.branches(connection, self._branch.gid, after=found.position, locked=True)
            self._check_latest([name for name, _ in later])

    def _check_latest(self, later: list[str]) -> None:
        if later:
            raise Unavailable(
                f"branch {later[0]} must be undone first; if an operator has resolved that branch, delete its row from "
                f"{self._table.name} (gid {self._branch.gid})"
            )


def _steps(capture: CaptureContext, found: UndoLogRow) -> list[UndoStep]:
    format, first, second = decode(found.changes)
    if format == FORMAT:
        return steps_of(first)
    with attempt(capture):
        return format_1.steps_of(capture.catalog, capture.rows, first, second, found.settings)
