"""The undo log table, `quorate_undo`. Each local transaction that changes data inserts one row into it before committing.

A row without changes is a tombstone. It records that the branch was rolled back before it committed, and it prevents the branch from
committing later.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate import clock
from quorate.errors import BadRequest
from quorate.transactions.application.at.dialects.base import ImageDialect
from quorate.transactions.application.sql.dialect import Dialect, Failure, verbatim
from quorate.transactions.application.sql.tables import Tables, remove_old_rows
from quorate.transactions.model.owners import identity_digest
from quorate.transactions.model.resources import BRANCH_LENGTH_MAX, BranchId

PARKED = -1
"""The special `position` value of a branch that has been left for an operator to resolve. Other branches do not wait for such a branch."""
LOST = "lost:undo"
"""The gid of the rows in `quorate_branches` that record when a dropped undo table was replaced. It sorts after every real gid."""
LISTED_MAX = 1_000
"""The maximum number of records that one scan for unfinished branches lists."""


class UndoLogRow(NamedTuple):
    position: int
    """The position of the branch in its global transaction, in the order of registration with the coordinator."""
    settings: str
    """The session settings in format 1. In format 2, the `identity_digest` of the record's database, unless an older release wrote it."""
    changes: bytes
    """The encoded undo record, or empty bytes for a tombstone."""


class UndoTable:
    """Reads and writes the undo log table of one schema."""

    def __init__(self, dialect: Dialect, images: ImageDialect, tables: Tables) -> None:
        self.name = f"{tables.schema}quorate_undo"
        self._dialect = dialect
        self._tables = tables
        self.create = (
            f"CREATE TABLE IF NOT EXISTS {self.name} (gid VARCHAR(32) NOT NULL, branch VARCHAR({BRANCH_LENGTH_MAX}) NOT NULL, "
            f"place INT NOT NULL, settings VARCHAR(200) NOT NULL, changes {images.blob} NOT NULL, PRIMARY KEY (gid, branch))"
            f"{dialect.table_options}"
        )
        uses = ("INSERT INTO {0} SELECT * FROM {0}", "UPDATE {0} SET place = 0", "DELETE FROM {0}")
        self.probes = [f"{use.format(self.name)} WHERE 1 = 0" for use in uses]
        """Statements that change nothing, but together require every privilege that AT mode needs on the table."""
        self._images = images
        self._locks = images.locks

    async def open(self, connection: AsyncConnection) -> None:
        """Creates the table if it does not exist, and checks the user's privileges on it."""
        try:
            if await connection.run_sync(self._dialect.has_lost, self.name):
                await self._record_loss(connection)
            await self._dialect.ensure_table(connection, self.name, self.create)
            for probe in self.probes:
                await verbatim(connection, probe)
        except SQLAlchemyError as error:
            if self._dialect.failure(error) is not Failure.FORBIDDEN:
                raise
            raise self.missing_privileges() from None

    async def _record_loss(self, connection: AsyncConnection) -> None:
        insert = f"INSERT INTO {self._tables.branches} (gid, branch, phase, operation) VALUES ('{LOST}', :now, 0, '')"
        try:
            await self._dialect.insert(connection, insert, {"now": f"{clock.unix_ms():012x}"})
            await connection.commit()
        except SQLAlchemyError as error:
            if self._dialect.failure(error) is not Failure.MISSING:  # Otherwise, the branches wait for the database's lost identity.
                raise

    async def may_have_lost(self, connection: AsyncConnection, branch: BranchId) -> bool:
        """Returns True if the branch's transaction began before the table was replaced, so that a missing record proves nothing."""
        select = f"SELECT COUNT(*) FROM {self._tables.branches} WHERE gid = '{LOST}' AND branch > :gid"
        return bool(await connection.scalar(text(select), {"gid": branch.gid}))

    def missing_privileges(self) -> BadRequest:
        grant = f"GRANT SELECT, INSERT, UPDATE, DELETE ON {self.name} TO {self._tables.grantee}"
        return self._tables.missing_privileges(self.create, grant)

    def insert_statement(self, branch: BranchId, position: int, changes: bytes, identity: str) -> str:
        """Returns the INSERT statement that stores an undo record.

        It runs as the last statement of the local transaction, and fails if the branch already has a tombstone.
        """
        return (
            f"INSERT INTO {self.name} (gid, branch, place, settings, changes) "
            f"VALUES ('{branch.gid}', '{branch.branch}', {position}, '{identity_digest(identity)}', {self._images.blob_literal(changes)})"
        )

    async def insert_tombstone(self, connection: AsyncConnection, branch: BranchId) -> bool:
        """Inserts a tombstone for the branch. Returns False if the branch has already committed.

        If the branch is in the middle of committing, this method waits for the outcome.
        """
        values: dict[str, str | int | bytes] = {"gid": branch.gid, "branch": branch.branch, "place": 0, "changes": b""}
        insert = f"INSERT INTO {self.name} (gid, branch, place, settings, changes) VALUES (:gid, :branch, :place, '', :changes)"
        return await self._dialect.insert(connection, insert, values)

    async def find(self, connection: AsyncConnection, branch: BranchId) -> UndoLogRow | None:
        select = f"SELECT place, settings, changes FROM {self.name} WHERE gid = :gid AND branch = :branch{self._locks}"
        row = (await connection.execute(text(select), {"gid": branch.gid, "branch": branch.branch})).one_or_none()
        return UndoLogRow(row[0], row[1], bytes(row[2])) if row is not None else None

    async def branches(self, connection: AsyncConnection, gid: str, *, after: int, locked: bool = False) -> list[tuple[str, int]]:
        """Returns a (branch, position) pair for each branch of the transaction whose position is greater than the `after` argument. The
        highest position comes first.
        """
        select = f"SELECT branch, place FROM {self.name} WHERE gid = :gid AND place > :after ORDER BY place DESC{self._locks * locked}"
        return [(branch, position) for branch, position in await connection.execute(text(select), {"gid": gid, "after": after})]

    async def newest_branches(self, connection: AsyncConnection, coordinator: str, identity: str) -> list[BranchId]:
        """Returns the branches whose changes can still be undone, latest first. Returns an empty list if the table does not exist.

        Records that were copied from another database are omitted. They name that database's tables, and would undo its rows a second time.
        """
        select = text(
            f"SELECT gid, branch FROM {self.name} WHERE place >= 0 AND LENGTH(changes) > 0 AND settings = :writer "
            f"ORDER BY gid DESC, place DESC LIMIT {LISTED_MAX}"
        )
        try:
            return [
                BranchId(coordinator, gid, branch)
                for gid, branch in await connection.execute(select, {"writer": identity_digest(identity)})
            ]
        except SQLAlchemyError as error:
            if self._dialect.failure(error) is not Failure.MISSING:
                raise
            return []

    async def rewrite(self, connection: AsyncConnection, branch: BranchId, position: int, changes: bytes) -> None:
        update = f"UPDATE {self.name} SET place = :place, changes = :changes WHERE gid = :gid AND branch = :branch"
        await connection.execute(text(update), {"gid": branch.gid, "branch": branch.branch, "place": position, "changes": changes})

    async def park(self, connection: AsyncConnection, branch: BranchId) -> None:
        """Marks a record as `PARKED` without sending it again, because it might exceed the server's current packet limit."""
        update = f"UPDATE {self.name} SET place = {PARKED} WHERE gid = :gid AND branch = :branch"
        await connection.execute(text(update), {"gid": branch.gid, "branch": branch.branch})

    async def remove(self, connection: AsyncConnection, branches: Sequence[BranchId]) -> None:
        await connection.exec_driver_sql(self.delete_statement(branches))

    def delete_statement(self, branches: Iterable[BranchId]) -> str:
        """Returns the statement that deletes the records. Branches with the same name share an IN list, which is quick to plan."""
        gids: dict[str, list[str]] = {}
        for each in branches:
            gids.setdefault(each.branch, []).append(f"'{each.gid}'")
        chosen = " OR ".join(f"(gid IN ({', '.join(listed)}) AND branch = '{name}')" for name, listed in gids.items())
        return f"DELETE FROM {self.name} WHERE {chosen}"

    async def remove_old(self, connection: AsyncConnection, horizon_ms: int) -> int:
        """Deletes old tombstones, and the records of branches that an operator has resolved."""
        return await remove_old_rows(connection, self.name, horizon_ms)
