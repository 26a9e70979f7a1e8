"""What a database itself remembers: which coordinator decides here, and how far each branch has come.

A row of `quorate_branches` is written in the transaction that it tells of, so it is there exactly if that transaction committed. The key
holds the phase, not the operation: of two operations of one phase only the first can write its row, and the other sees who it was.
"""

from collections.abc import Sequence
from enum import StrEnum
from secrets import token_hex
from typing import NamedTuple

from sqlalchemy import bindparam, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest
from quorate.transactions.resources import BRANCH_LENGTH_MAX, BranchId
from quorate.transactions.sql.dialect import Dialect, Failure, root, scalar, verbatim

RETENTION_MS = 60 * 24 * 3_600_000
"""How long rows are kept after their transaction began: 60 days. A transaction lasts 30 days at most. A database or a service that was away
for as long after it may find no proof of what it did; the branch is then reported as heuristic."""
IDENTITY = "identity"
"""Stands in one row in place of a transaction's id, after all of which it comes: so the row is never removed."""
REMOVED_MAX = 500
"""Transactions whose rows one statement removes: it holds locks for a few milliseconds."""


class Mark(StrEnum):
    """What has written a row. The first phase decides whether there is anything to finish, the second how it is finished."""

    PREPARE = "prepare"
    ROLLBACK = "rollback"
    """Of a branch that was not prepared: a tombstone, at which a late PREPARE fails."""
    COMMIT = "commit"
    """Of a local transaction that decides the whole."""
    TRY = "try"
    CONFIRM = "confirm"
    CANCEL = "cancel"

    @property
    def phase(self) -> int:
        return 2 if self in (Mark.CONFIRM, Mark.CANCEL) else 1


class Row(NamedTuple):
    """One row of `quorate_branches`. Its fields are safe in a statement: they hold nothing but letters, digits, "_" and "."."""

    gid: str
    branch: str
    phase: int
    operation: Mark


def row(branch: BranchId, operation: Mark) -> Row:
    """BadRequest for a branch that is none."""
    if BranchId.parse(str(branch)) != branch:
        raise BadRequest(f"not a branch: {str(branch)!r:.200}")
    return Row(branch.gid, branch.branch, operation.phase, operation)


def is_tombstone(error: Exception, branch: BranchId) -> bool:
    """Whether the statement from `Tables.marker` has failed because the row exists. SQLite names the key's columns, others its values."""
    message = str(root(error))
    return branch.gid in message or "quorate_branches.gid" in message


class Tables:
    """Our tables in one schema, as this user of the database may use them."""

    def __init__(self, dialect: Dialect, schema: str, grantee: str) -> None:
        self._dialect = dialect
        self.schema = schema
        """Quoted, with a trailing dot."""
        self.grantee = grantee
        """The current user, quoted as GRANT needs it."""
        self.coordinator = f"{schema}quorate_coordinator"
        self.branches = f"{schema}quorate_branches"

    def create(self) -> tuple[str, str]:
        options = self._dialect.table_options
        return (
            f"CREATE TABLE IF NOT EXISTS {self.coordinator} (singleton SMALLINT PRIMARY KEY, id VARCHAR(16) NOT NULL){options}",
            f"CREATE TABLE IF NOT EXISTS {self.branches} (gid VARCHAR(32) NOT NULL, branch VARCHAR({BRANCH_LENGTH_MAX}) NOT NULL, "
            f"phase SMALLINT NOT NULL, operation VARCHAR(16) NOT NULL, PRIMARY KEY (gid, branch, phase)){options}",
        )

    async def open(self, connection: AsyncConnection, coordinator: str) -> str:
        """Make the tables if they are not there. Gives the id of the coordinator that was here first."""
        try:
            for name, create in zip((self.coordinator, self.branches), self.create(), strict=True):
                await self._dialect.ensure_table(connection, name, create)
            # Without this check, a missing privilege would first show when a transaction commits.
            await verbatim(connection, f"INSERT INTO {self.branches} SELECT '', '', 0, '' FROM {self.coordinator} WHERE 1 = 0")
            known = await self._remember(connection, coordinator)
            await connection.commit()
            return known
        except SQLAlchemyError as error:
            if self._dialect.failure(error) is Failure.FORBIDDEN:
                raise self.missing_privileges() from None
            raise

    async def coordinator_id(self, connection: AsyncConnection) -> str:
        """Of the coordinator that works with this database; empty if none does yet."""
        try:
            return await self._known(connection) or ""
        except SQLAlchemyError as error:
            await connection.rollback()
            self._raise_unless_missing(error)
            return ""

    async def rehearse(self, connection: AsyncConnection) -> None:
        """Raises BadRequest if the user lacks a privilege that `open` or a branch needs. Changes nothing."""
        uses = (
            f"INSERT INTO {self.coordinator} SELECT singleton, id FROM {self.coordinator} WHERE 1 = 0",
            f"INSERT INTO {self.branches} VALUES ('', '', 1, '')",
            f"DELETE FROM {self.branches} WHERE gid = ''",
        )
        await self.rehearse_statements(connection, uses, self.create())

    async def rehearse_statements(self, connection: AsyncConnection, uses: Sequence[str], creates: Sequence[str]) -> None:
        """Checks the privileges for the statements `uses`, and if one of their tables is missing, for the statements `creates`."""
        if any([await self._lacks_table(connection, statement) for statement in uses]):
            for statement in creates:
                await self._lacks_table(connection, statement)

    async def _lacks_table(self, connection: AsyncConnection, statement: str) -> bool:
        try:
            await self._dialect.rehearse(connection, statement)
        except SQLAlchemyError as error:
            self._raise_unless_missing(error)
            return True
        return False

    def _raise_unless_missing(self, error: SQLAlchemyError) -> None:
        if (failure := self._dialect.failure(error)) is Failure.FORBIDDEN:
            raise self.missing_privileges() from None
        if failure is not Failure.MISSING:
            raise error

    def missing_privileges(self, *further: str) -> BadRequest:
        """An error with every statement that an administrator has to run, for these tables and then the `further` ones."""
        grants = [f"GRANT SELECT, INSERT, DELETE ON {table} TO {self.grantee}" for table in (self.coordinator, self.branches)]
        statements = [*self.create(), *self._dialect.schema_grants(self.schema, self.grantee), *grants, *further]
        return self.advice("may not create or use the tables that are needed", statements)

    def advice(self, problem: str, statements: Sequence[str]) -> BadRequest:
        return BadRequest(f"{self.grantee} {problem}. As an administrator, run: {'; '.join(statements)};")

    async def check_recovery(self, connection: AsyncConnection) -> None:
        """BadRequest if the user may not list prepared branches. Its advice covers the tables too."""
        if grants := await self._dialect.missing_xa_grants(connection):
            try:
                await self.rehearse(connection)
            except BadRequest:
                raise self.missing_privileges(*grants) from None
            raise self.advice('may not run XA RECOVER, which mode="xa" needs to finish branches after a failure', grants)

    async def _known(self, connection: AsyncConnection) -> str | None:
        found = await scalar(connection, f"SELECT id FROM {self.coordinator}")
        return None if found is None else str(found)

    async def _remember(self, connection: AsyncConnection, coordinator: str) -> str:
        insert = f"INSERT INTO {self.coordinator} (singleton, id) VALUES (1, :id)"
        known = await self._known(connection)
        if known is None and not await self._dialect.insert(connection, insert, {"id": coordinator}):
            known = await self._known(connection)
        return known or coordinator

    def marker(self, branch: BranchId, operation: Mark = Mark.PREPARE) -> str:
        """The statement that proves a branch's commit, by a row that is there only then. Fails if there is a tombstone."""
        values = row(branch, operation)
        return f"INSERT INTO {self.branches} VALUES ('{values.gid}', '{values.branch}', {values.phase}, '{values.operation}')"

    async def insert(self, connection: AsyncConnection, row: Row) -> bool:
        """False if another operation of this phase was here first. Waits for one that is under way."""
        insert = f"INSERT INTO {self.branches} (gid, branch, phase, operation) VALUES (:gid, :branch, :phase, :operation)"
        return await self._dialect.insert(connection, insert, {**row._asdict(), "operation": str(row.operation)})

    async def written_by(self, connection: AsyncConnection, row: Row) -> str | None:
        """The operation that has this row's place."""
        select = f"SELECT operation FROM {self.branches} WHERE gid = :gid AND branch = :branch AND phase = :phase"
        found = await scalar(connection, select, gid=row.gid, branch=row.branch, phase=row.phase)
        return None if found is None else str(found)

    async def identity(self, connection: AsyncConnection) -> str:
        """Tells this database apart from others, also where programs call them by the same name. Made at the first call."""
        select = f"SELECT operation FROM {self.branches} WHERE gid = '{IDENTITY}'"
        known = await scalar(connection, select)
        if known is None:
            insert = f"INSERT INTO {self.branches} (gid, branch, phase, operation) VALUES ('{IDENTITY}', '', 0, :id)"
            await self._dialect.insert(connection, insert, {"id": token_hex(8)})
            await connection.commit()
            known = await scalar(connection, select)
        return str(known)

    async def remove_old(self, connection: AsyncConnection, now_ms: int) -> int:
        return await remove_old_rows(connection, self.branches, now_ms)


async def remove_old_rows(connection: AsyncConnection, table: str, now_ms: int) -> int:
    """Removes rows after RETENTION_MS, by the time in their gid. Returns the number of transactions: REMOVED_MAX, if there may be more."""
    # The rows are looked up first: a DELETE over a range would wait for those of branches that are still prepared.
    select = f"SELECT DISTINCT gid FROM {table} WHERE gid < :first_kept LIMIT {REMOVED_MAX}"
    found = (await connection.execute(text(select), {"first_kept": f"{now_ms - RETENTION_MS:012x}"})).scalars().all()
    if found:
        delete = text(f"DELETE FROM {table} WHERE gid IN :found").bindparams(bindparam("found", expanding=True))
        await connection.execute(delete, {"found": found})
    return len(found)
