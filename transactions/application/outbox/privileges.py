"""Turns a missing privilege on the outbox or inbox tables into the statements that an administrator has to run.

Invariant: once an administrator has run these statements, in any session, every operation on the tables works.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, nullcontext

from sqlalchemy import Table
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.errors import BadRequest
from quorate.sql_engines import first_line, root
from quorate.transactions.application.outbox.tables import CLAIMS, DEAD_LETTERS, INBOX, OUTBOX, create_statement
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import Failure, scalar

PRIVILEGES = {
    OUTBOX: "SELECT, INSERT, UPDATE, DELETE",
    DEAD_LETTERS: "SELECT, INSERT, DELETE",
    CLAIMS: "SELECT, INSERT, UPDATE",
    INBOX: "SELECT, INSERT, DELETE",
}
NO_SCHEMA = "3F000"
"""The SQLSTATE that PostgreSQL returns for CREATE TABLE when the user cannot use any schema in the search path."""
POSTGRESQL_SEQUENCE = f"{OUTBOX.name}_seq_seq"
POSTGRESQL_SCHEMA_OF = "SELECT CAST(CAST(relnamespace AS regnamespace) AS text) || '.' FROM pg_class WHERE oid = to_regclass(:name)"


@asynccontextmanager
async def with_privilege_advice(
    connections: Connections, tables: Collection[Table], control: AsyncConnection | None = None
) -> AsyncIterator[None]:
    """Converts a missing-privilege error in the `async with` block into a BadRequest. The new error lists the statements that an
    administrator must run.

    `control` is the connection on which to look up those statements. If it is None, a new connection is opened.
    """
    try:
        yield
    except SQLAlchemyError as error:
        if not is_missing_privilege(connections, error):
            raise
        # The caller's transaction cannot be used here, because PostgreSQL rejects every statement after an error.
        async with connections.control() if control is None else nullcontext(control) as connection:
            advice = await _advice(connections, connection, tables, first_line(error))
        raise connections.bad(str(advice)) from None


def is_missing_privilege(connections: Connections, error: SQLAlchemyError) -> bool:
    is_forbidden = connections.dialect.failure(error) is Failure.FORBIDDEN or getattr(root(error), "sqlstate", "") == NO_SCHEMA
    return is_forbidden and connections.dialect.label != "SQLite"


def grants(table: Table, schema: str, grantee: str, *, has_sequence: bool = True) -> list[str]:
    """Returns the statements that let a user use a table. `schema` must be quoted and end with a dot."""
    sequence = [f"GRANT USAGE ON SEQUENCE {schema}{POSTGRESQL_SEQUENCE} TO {grantee}"] if table is OUTBOX and has_sequence else []
    return [f"GRANT {PRIVILEGES[table]} ON {schema}{table.name} TO {grantee}", *sequence]


async def _advice(connections: Connections, connection: AsyncConnection, tables: Collection[Table], reason: str) -> BadRequest:
    own, dialect = await connections.tables(connection), connections.dialect
    is_postgresql = dialect.label == "PostgreSQL"
    statements: list[str] = []
    for table in tables:
        # The table might already exist in a later schema of the search path. Creating it in the first schema would hide the existing table
        # and its messages.
        found = await scalar(connection, POSTGRESQL_SCHEMA_OF, name=table.name) if is_postgresql else None
        schema = str(found or own.schema)
        statements.append(create_statement(connection, table, schema))
        statements.extend(dialect.schema_grants(schema, own.grantee))
        statements.extend(grants(table, schema, own.grantee, has_sequence=is_postgresql))
    return own.advice(f"lacks the privileges to create or use the message tables ({reason})", list(dict.fromkeys(statements)))
