"""The table `quorate_results`, which holds what the database actions of durable sagas have returned.

Invariant: a row commits together with its action, so a process that finds the action done also finds its result. None has no row.
"""

import asyncio
from collections.abc import Container

from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import Failure, scalar, verbatim
from quorate.transactions.application.sql.tables import Tables, check_branch, remove_old_rows
from quorate.transactions.model.resources import BRANCH_LENGTH_MAX, BranchId

VALUE_TYPES = {"postgresql": "BYTEA", "sqlite": "BLOB", "mariadb": "MEDIUMBLOB", "mysql": "MEDIUMBLOB"}


class Results:
    """The table in one database. It is created on first use, so applications without durable sagas need no privilege for it."""

    def __init__(self, connections: Connections, tables: Tables) -> None:
        self._connections = connections
        self._tables = tables
        self._name = f"{tables.schema}quorate_results"
        self._is_prepared = False
        self._preparing = asyncio.Lock()

    def create(self) -> str:
        return (
            f"CREATE TABLE IF NOT EXISTS {self._name} (gid VARCHAR(32) NOT NULL, branch VARCHAR({BRANCH_LENGTH_MAX}) NOT NULL, "
            f"value {VALUE_TYPES[self._connections.engine.name]} NOT NULL, PRIMARY KEY (gid, branch))"
            f"{self._connections.dialect.table_options}"
        )

    async def prepare(self) -> None:
        """Creates the table if it is missing. Raises BadRequest, with the remedy, if the database user lacks a privilege."""
        async with self._preparing:
            if self._is_prepared:
                return
            async with self._connections.control() as connection:
                try:
                    await self._connections.dialect.ensure_table(connection, self._name, self.create())
                    await verbatim(connection, f"INSERT INTO {self._name} SELECT * FROM {self._name} WHERE 1 = 0")
                except SQLAlchemyError as error:
                    if self._connections.dialect.failure(error) is not Failure.FORBIDDEN:
                        raise
                    raise self._missing_privileges() from None
            self._is_prepared = True

    def adopt(self) -> None:
        """Enables the deletion of old rows, once Django's connection has used the table."""
        self._is_prepared = True

    async def dry_run(self, connection: AsyncConnection) -> None:
        """Raises BadRequest if the database user cannot create or use the table. The database is not changed."""
        uses = f"INSERT INTO {self._name} SELECT * FROM {self._name} WHERE 1 = 0", f"DELETE FROM {self._name} WHERE gid = ''"
        try:
            await self._tables.dry_run_statements(connection, uses, [self.create()])
        except BadRequest:
            raise self._missing_privileges() from None

    def _missing_privileges(self) -> BadRequest:
        grant = f"GRANT SELECT, INSERT, DELETE ON {self._name} TO {self._tables.grantee}"
        return self._tables.advice("lacks the privileges to store the results of actions", [self.create(), grant])

    def insert(self, branch: BranchId, value: bytes) -> str:
        """Returns the statement that stores a result, if one is needed. It has no parameters, so it can be sent together with COMMIT."""
        check_branch(branch)
        literal = f"decode('{value.hex()}', 'hex')" if self._connections.engine.name == "postgresql" else f"X'{value.hex()}'"
        return f"INSERT INTO {self._name} VALUES ('{branch.gid}', '{branch.branch}', {literal})" if value else ""

    async def read(self, connection: AsyncConnection, branch: BranchId) -> bytes:
        select = f"SELECT value FROM {self._name} WHERE gid = :gid AND branch = :branch{self._connections.dialect.without_snapshot}"
        found = await scalar(connection, select, gid=branch.gid, branch=branch.branch)
        assert isinstance(found, bytes | memoryview | None), found
        return bytes(found or b"")

    async def remove_old(self, connection: AsyncConnection, horizon_ms: int, kept: Container[str] = ()) -> int:
        return await remove_old_rows(connection, self._name, horizon_ms, kept) if self._is_prepared else 0
