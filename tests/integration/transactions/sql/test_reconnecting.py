"""A control connection replaces a pooled connection that PostgreSQL has closed."""

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection

from quorate.transactions.application.sql.connections import Connections
from tests.support.transactions.sql.ledger import SPEND, Ledger


@pytest.mark.parametrize("ledger", ["postgresql", pytest.param("postgresql-psycopg", marks=pytest.mark.full)], indirect=True)
async def test_the_replacement_is_checked_and_is_in_autocommit_mode(ledger: Ledger) -> None:
    async def check(connection: AsyncConnection) -> None:
        connection.info["checked"] = True  # The check of a database's identity uses `info` too.

    connections = Connections("bank", ledger.url)
    connections.check_each = check
    try:
        async with connections.control() as connection:
            number = await connection.scalar(text("SELECT pg_backend_pid()"))
        await ledger.execute(f"SELECT pg_terminate_backend({number}, 60000)")

        async with connections.control() as connection:
            await connection.execute(SPEND)
            assert (True, 90) == (connection.info["checked"], await ledger.balance())
    finally:
        await connections.close()
