"""Quorate's tables in a participating database. The tables record the database's coordinator and the progress of each branch.

A row of `quorate_branches` is written in the transaction that it describes, so the row exists if and only if that transaction committed.
The primary key contains the phase instead of the operation. If two operations belong to the same phase, only the first can insert its row.
The second can then read that row to find out which operation came first.
"""

from collections.abc import Container, Sequence
from enum import StrEnum
from hashlib import blake2b
from secrets import token_hex
from typing import NamedTuple

from sqlalchemy import Connection, bindparam, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate import isolation
from quorate.errors import BadRequest
from quorate.sql_engines import root
from quorate.transactions.application.sql.dialect import Dialect, Failure, scalar, verbatim
from quorate.transactions.model.owners import as_owner
from quorate.transactions.model.records import ROW_RETENTION_MS
from quorate.transactions.model.resources import BRANCH_LENGTH_MAX, BranchId

IDENTITY = "identity"
"""The gid of the row that holds the database's unique id. It sorts after every real gid, so the row is never deleted."""
LOCATIONS = {"postgresql": "SELECT current_database()", "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'"}
"""The queries for the part of a database's location that its schema does not contain, by SQLAlchemy's dialect name."""
LOCATION_LENGTH_MAX = 40
"""The maximum length of the readable part of an identity, which the log stores with every branch."""
REMOVED_MAX = 500
"""The maximum number of transactions whose rows are deleted by one statement. The limit ensures that the statement holds locks for only a
few milliseconds.
"""


class Mark(StrEnum):
    """The operation that wrote a row of `quorate_branches`.

    A phase-one row records whether the branch took effect. A phase-two row records whether a TCC action was confirmed or cancelled.
    """

    PREPARE = "prepare"
    ROLLBACK = "rollback"
    """The tombstone of a branch that was not prepared. It makes a late PREPARE fail."""
    COMMIT = "commit"
    """The commit marker of a local transaction that decides the global transaction."""
    TRY = "try"
    CONFIRM = "confirm"
    CANCEL = "cancel"

    @property
    def phase(self) -> int:
        return 2 if self in (Mark.CONFIRM, Mark.CANCEL) else 1


class BranchRow(NamedTuple):
    """One row of `quorate_branches`. Its fields are safe to embed in SQL, because they contain only letters, digits, "_" and "."."""

    gid: str
    branch: str
    phase: int
    operation: Mark


def row(branch: BranchId, operation: Mark) -> BranchRow:
    """Returns the row for an operation on a branch. Raises BadRequest if the branch id is invalid."""
    check_branch(branch)
    return BranchRow(branch.gid, branch.branch, operation.phase, operation)


def check_branch(branch: BranchId) -> None:
    """Raises BadRequest unless the parts of the branch id are safe to embed in SQL."""
    if not branch.is_valid:
        raise BadRequest(f"invalid branch id: {str(branch)!r:.200}")


def is_tombstone(error: Exception, branch: BranchId) -> bool:
    """Returns True if the error means that the INSERT from `Tables.marker` hit an existing row with the same key.

    SQLite's error message contains the names of the key's columns, whereas the messages of other databases contain the key's values.
    """
    message = str(root(error))
    return branch.gid in message or "quorate_branches.gid" in message


class Tables:
    """Quorate's tables in one schema, as accessed by the current database user."""

    def __init__(self, dialect: Dialect, schema: str, grantee: str) -> None:
        self._dialect = dialect
        self.schema = schema
        """The schema name, quoted and with a trailing dot."""
        self.grantee = grantee
        """The current user, quoted for use in GRANT."""
        self.coordinator = f"{schema}quorate_coordinator"
        self.branches = f"{schema}quorate_branches"

    def create(self) -> tuple[str, str]:
        options = self._dialect.table_options
        return (
            f"CREATE TABLE IF NOT EXISTS {self.coordinator} (singleton SMALLINT PRIMARY KEY, id VARCHAR(16) NOT NULL){options}",
            f"CREATE TABLE IF NOT EXISTS {self.branches} (gid VARCHAR(32) NOT NULL, branch VARCHAR({BRANCH_LENGTH_MAX}) NOT NULL, "
            f"phase SMALLINT NOT NULL, operation VARCHAR(16) NOT NULL, PRIMARY KEY (gid, branch, phase)){options}",
        )

    async def open(self, connection: AsyncConnection, coordinator: str, *, creates: bool = True) -> str:
        """Returns the id of the first coordinator that used this database. With `creates`, missing tables are created first."""
        try:
            for name, create in zip((self.coordinator, self.branches), self.create(), strict=True) if creates else ():
                await self._dialect.ensure_table(connection, name, create)
            # Without this check, a missing privilege would not show until a transaction commits.
            await verbatim(connection, f"INSERT INTO {self.branches} SELECT '', '', 0, '' FROM {self.coordinator} WHERE 1 = 0")
            known = await self._remember(connection, coordinator)
            await connection.commit()
            return known
        except SQLAlchemyError as error:
            if self._dialect.failure(error) is Failure.FORBIDDEN:
                raise self.missing_privileges() from None
            raise

    async def coordinator_id(self, connection: AsyncConnection) -> str:
        """Returns the id of the coordinator that uses this database, or an empty string if there is none yet."""
        try:
            return await self._known(connection) or ""
        except SQLAlchemyError as error:
            await connection.rollback()
            self._raise_unless_missing(error)
            return ""

    async def dry_run(self, connection: AsyncConnection) -> None:
        """Raises BadRequest if the database user lacks a privilege that `open` or a branch needs. The database is not changed."""
        uses = (
            f"INSERT INTO {self.coordinator} SELECT singleton, id FROM {self.coordinator} WHERE 1 = 0",
            f"INSERT INTO {self.branches} VALUES ('', '', 1, '')",
            f"DELETE FROM {self.branches} WHERE gid = ''",
        )
        await self.dry_run_statements(connection, uses, self.create())

    async def dry_run_statements(self, connection: AsyncConnection, uses: Sequence[str], creates: Sequence[str]) -> None:
        """Checks that the database user has the privileges to run the given statements (`uses`).

        If any of them refers to a missing table, the statements that create the tables (`creates`) are also checked.
        """
        if any([await self._lacks_table(connection, statement) for statement in uses]):
            for statement in creates:
                await self._lacks_table(connection, statement)

    async def _lacks_table(self, connection: AsyncConnection, statement: str) -> bool:
        try:
            await self._dialect.dry_run(connection, statement)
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
        """Returns an error that lists the SQL statements that an administrator must run to set up these tables.

        Any statements passed as arguments are appended to the list.
        """
        grants = [f"GRANT SELECT, INSERT, DELETE ON {table} TO {self.grantee}" for table in (self.coordinator, self.branches)]
        statements = [*self.create(), *self._dialect.schema_grants(self.schema, self.grantee), *grants, *further]
        return self.advice("lacks the privileges to create or use the required tables", statements)

    def advice(self, problem: str, statements: Sequence[str]) -> BadRequest:
        return BadRequest(f"{self.grantee} {problem}. As an administrator, run: {'; '.join(statements)};")

    async def check_recovery(self, connection: AsyncConnection) -> None:
        """Raises BadRequest if the database user lacks the privilege to list prepared branches. The error also lists any missing table
        privileges.
        """
        if grants := await self._dialect.missing_xa_grants(connection):
            try:
                await self.dry_run(connection)
            except BadRequest:
                raise self.missing_privileges(*grants) from None
            raise self.advice('lacks the privilege to run XA RECOVER, which mode="xa" needs to finish branches after a failure', grants)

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
        """Returns the statement that inserts a branch's commit marker, the row that proves that the branch committed. The statement fails
        if the branch has a tombstone.
        """
        values = row(branch, operation)
        return f"INSERT INTO {self.branches} VALUES ('{values.gid}', '{values.branch}', {values.phase}, '{values.operation}')"

    async def insert(self, connection: AsyncConnection, row: BranchRow) -> bool:
        """Inserts a row. Returns False if another operation of the same phase has already written its row.

        If such an operation is still in progress, this method waits for it to end.
        """
        return await connection.run_sync(self.insert_now, row)

    def insert_now(self, connection: Connection, row: BranchRow) -> bool:
        insert = f"INSERT INTO {self.branches} (gid, branch, phase, operation) VALUES (:gid, :branch, :phase, :operation)"
        return self._dialect.insert_now(connection, insert, {**row._asdict(), "operation": str(row.operation)})

    async def written_by(self, connection: AsyncConnection, row: BranchRow) -> str | None:
        """Returns the operation that wrote the row with the same key, or None if there is no such row."""
        return await connection.run_sync(self.written_by_now, row)

    def written_by_now(self, connection: Connection, row: BranchRow) -> str | None:
        select = f"SELECT operation FROM {self.branches} WHERE gid = :gid AND branch = :branch AND phase = :phase"
        found = connection.scalar(text(select), {"gid": row.gid, "branch": row.branch, "phase": row.phase})
        return None if found is None else str(found)

    async def has_branches(self, connection: AsyncConnection) -> bool:
        """Returns True if `quorate_branches` exists."""
        return not await self._lacks_table(connection, f"SELECT 1 FROM {self.branches} WHERE 1 = 0")

    async def may_hold(self, connection: AsyncConnection, branch: BranchId) -> bool:
        """Returns False if a prepared branch is in another database. MariaDB lists those too, but can show the branch's uncommitted row."""
        if connection.dialect.name == "postgresql":
            return True
        if not await self.has_branches(connection):
            return False
        await verbatim(connection, "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")  # This applies only to the next statement.
        select = f"SELECT COUNT(*) FROM {self.branches} WHERE gid = :gid AND branch = :branch"
        return bool(await scalar(connection, select, gid=branch.gid, branch=row(branch, Mark.PREPARE).branch))

    async def shows_commit(self, connection: AsyncConnection, gid: str) -> bool:
        """Returns True if an XA branch of the transaction has committed here, or one of its TCC actions has been confirmed."""
        select = f"SELECT COUNT(*) FROM {self.branches} WHERE gid = :gid AND operation IN ('{Mark.PREPARE}', '{Mark.CONFIRM}')"
        return bool(await scalar(connection, select, gid=gid))

    async def unique_id(self, connection: AsyncConnection, *, creates: bool = False) -> str:
        """Returns the random id that is stored in this database, or an empty string. With `creates`, a missing id is created."""
        select = f"{self._dialect.on_primary}SELECT operation FROM {self.branches} WHERE gid = '{IDENTITY}'"
        known = await scalar(connection, select)
        url = connection.engine.url
        place = url.host, url.port, url.database, url.query.get("host"), self.schema
        remembered = {} if isolation.redirect is None else isolation.database_ids
        if known is None and creates:
            insert = f"INSERT INTO {self.branches} (gid, branch, phase, operation) VALUES ('{IDENTITY}', '', 0, :id)"
            await self._dialect.insert(connection, insert, {"id": remembered.get(place) or token_hex(8)})
            await connection.commit()
            known = await scalar(connection, select)
        if known:
            remembered[place] = str(known)
        return remembered.get(place, "")

    async def identity(self, connection: AsyncConnection, unique_id: str) -> str:
        """Returns the identity of this database, such as "orders.public:3fa9c81d5e6b".

        A replica has the same unique id and the same location, which consists of the database's name or path and the schema. A copy that
        was made from a template or a dump has the same unique id too, but usually another location.
        """
        query = LOCATIONS.get(connection.dialect.name)
        place = str(await scalar(connection, query)) if query else ""
        schema = "" if self._dialect.has_one_writer else self.schema.strip('`".')
        location = ".".join(filter(None, (place, schema)))
        digest = blake2b(f"{unique_id} {location}".encode(), digest_size=6).hexdigest()
        return f"{as_owner(location)[-LOCATION_LENGTH_MAX:]}:{digest}"

    async def remove_old(self, connection: AsyncConnection, horizon_ms: int, kept: Container[str] = ()) -> int:
        return await remove_old_rows(connection, self.branches, horizon_ms, kept)


async def remove_old_rows(connection: AsyncConnection, table: str, horizon_ms: int, kept: Container[str] = ()) -> int:
    """Deletes the rows of transactions that began more than `ROW_RETENTION_MS` before the horizon and are not `kept`. Returns their number.

    A result of `REMOVED_MAX` means that more old rows might remain.
    """
    # The rows are selected first, because a range DELETE would wait for the rows of branches that are still prepared.
    select = f"SELECT DISTINCT gid FROM {table} WHERE gid > :after AND gid < :first_kept ORDER BY gid LIMIT {REMOVED_MAX}"
    bounds, found = {"after": "", "first_kept": f"{horizon_ms - ROW_RETENTION_MS:012x}"}, list[str]()
    while len(found) < REMOVED_MAX:
        page = (await connection.execute(text(select), bounds)).scalars().all()
        found += [gid for gid in page if gid not in kept][: REMOVED_MAX - len(found)]
        if len(page) < REMOVED_MAX:
            break
        bounds["after"] = page[-1]
    if found:
        delete = text(f"DELETE FROM {table} WHERE gid IN :found").bindparams(bindparam("found", expanding=True))
        await connection.execute(delete, {"found": found})
    return len(found)
