"""Keeps PostgreSQL's default search path from giving each database user an outbox or an inbox of its own.

That path begins with the schema that is named after the user. A relay would then never see another user's messages, and two consumers would
both handle one message.

Invariant: a second copy of the tables is created only for a user whose search path has been set. Copies that already exist stay in use.
"""

from collections.abc import Sequence

from sqlalchemy import Table
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.transactions.application.outbox.privileges import grants
from quorate.transactions.application.outbox.tables import create_statement
from quorate.transactions.application.sql.connections import CONTROL_TIMEOUT_S, Connections
from quorate.transactions.application.sql.dialect import scalar, verbatim

CREATION_LOCK = int.from_bytes(b"quoratem")
"""The key of the advisory lock under which the tables are first created."""
IS_NEW = """SELECT current_setting('search_path') = '"$user", public' AND to_regclass(:name) IS NULL AND to_regtype(:witness) IS NULL"""
OTHER_USERS_SCHEMA = """
    SELECT quote_ident(nspname) FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace JOIN pg_roles ON rolname = nspname
    WHERE relname = :name AND relkind = 'r' AND nspname <> current_user ORDER BY pg_class.oid LIMIT 1
"""


async def create_tables(connections: Connections, control: AsyncConnection, tables: Sequence[Table]) -> None:
    """Creates the tables that are missing. Raises BadRequest if another user has them in its own schema."""
    dialect, name = connections.dialect, tables[0].name
    if dialect.label == "PostgreSQL" and await scalar(control, IS_NEW, name=name, witness=f"{name}_witness"):
        send = await dialect.sender_of(control)
        await dialect.begin(send, None, isolation="READ COMMITTED", timeout=CONTROL_TIMEOUT_S)
        try:
            await verbatim(control, f"SELECT pg_advisory_xact_lock({CREATION_LOCK})")
            if other := await scalar(control, OTHER_USERS_SCHEMA, name=name):
                raise connections.bad(await _explanation(connections, control, tables, str(other)))
            await verbatim(control, create_statement(control, tables[0]))
        except Exception:
            await dialect.rollback(send, None)
            raise
        await dialect.commit(send)
    for table in tables:
        await dialect.ensure_table(control, table.name, create_statement(control, table))


async def _explanation(connections: Connections, control: AsyncConnection, tables: Sequence[Table], other: str) -> str:
    user = await connections.dialect.grantee(control)
    moves = [f"ALTER TABLE IF EXISTS {other}.{table.name} SET SCHEMA public" for table in tables]
    sharing = [
        *moves,
        f"GRANT USAGE ON SCHEMA public TO {other}, {user}",
        *(each for table in tables for each in grants(table, "public.", user)),
    ]
    return (
        f"the user {other} has the table {tables[0].name} in its own schema, and the default search_path would give {user} a separate one. "
        f"If these are separate applications, run `ALTER ROLE {user} SET search_path = {user}, public` and restart this one. If they "
        f"handle the same messages, share the table. As an administrator, run: {'; '.join(sharing)};"
    )
