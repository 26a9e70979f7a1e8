"""With innodb_snapshot_isolation, MariaDB rolls back a transaction that writes a row that has changed since its snapshot (error 1020)."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.errors import Refused, Unavailable
from quorate.sql_engines import root
from quorate.transactions import allow_writes
from quorate.transactions.application.at.dialects.mariadb import MariaDBImageDialect
from quorate.transactions.application.sql.connections import Connections
from tests.support.transactions.sql.ledger import Ledger, on, spend


@pytest.mark.full
@on("mariadb:action", "mariadb:xa,local,at mariadb-aiomysql")
async def test_a_caught_snapshot_conflict_rolls_the_transaction_back_and_can_be_retried(ledger: Ledger, way: str) -> None:
    errors: list[Exception] = []

    async def work(session: AsyncSession) -> None:
        await spend(session)
        await session.execute(text("SELECT * FROM account"))
        with allow_writes():  # This is another writer.
            await ledger.execute("UPDATE account SET balance = 0 WHERE id = 2")
        with pytest.raises(OperationalError, match="1020") as raised:
            await session.execute(text("UPDATE account SET balance = balance + 10 WHERE id = 2"))
        errors.append(raised.value)

    engine = create_async_engine(ledger.url, connect_args={"init_command": "SET innodb_snapshot_isolation = ON"})
    async with ledger.application(way, engine) as application:
        with pytest.raises(Refused, match="rolled back the whole transaction after this error: Record has changed"):
            await application.commit(work)
        await application.commit(spend)
    await engine.dispose()

    assert 90 == await ledger.balance()
    # In Quorate's own statements, the error leads to a retry, as a deadlock does.
    assert isinstance(Connections("bank", engine).explained(errors[0]), Unavailable)
    assert MariaDBImageDialect().is_transient(root(errors[0]))
