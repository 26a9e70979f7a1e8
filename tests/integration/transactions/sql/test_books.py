"""The audit of a chaos run finds the locks of a database."""

from quorate.testkit.chaos.workloads.transactions.databases import DatabaseLedger
from quorate.transactions.application.sql.database import SqlDatabase
from tests.support.databases import Server


async def test_an_account_is_locked_while_a_transaction_that_wrote_it_is_open(server: Server) -> None:
    books = DatabaseLedger("bank", server.url(await server.new_database(), server.drivers[0]))
    await books.open()
    other = SqlDatabase("bank", books.url)
    async with other.engine.begin() as connection:
        await connection.exec_driver_sql("UPDATE account SET balance = balance + 1")
        during = await books.locked()
    after = await books.locked()
    await other.close()
    await books.close()
    await books.drop()

    assert (True, "") == ("lock" in during.lower(), after), during
