"""Shows the local message table (transactional outbox): a message commits with the data, survives an outage, and takes effect once.

The bank debits 100 and stores a message in the same local transaction. A relay publishes the message, and the shop credits 100. A function
stands in for the broker. It is down at first, and then loses an acknowledgement, so the relay publishes the message twice.
"""

import asyncio
import logging

from bank_and_shop import UPDATE, BankAndShop, run
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.testkit.demo import table, until
from quorate.transactions import Coordinator, OutboxMessage


async def local_message_table(setup: BankAndShop) -> None:
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="local") for name in ("bank", "shop"))
    rows = [("STEP", "BANK", "SHOP", "MESSAGES IN BANK'S TABLE")]
    broker_started = asyncio.Event()

    async def message_count() -> int:
        return await setup.query("SELECT count(*) FROM quorate_outbox", "bank")

    async def is_empty() -> bool:
        return not await message_count()

    async def look(step: str) -> None:
        rows.append((step, *(f"{balance:,}" for balance in await setup.balances()), str(await message_count())))

    async def publish(topic: str, message: OutboxMessage) -> None:
        if not broker_started.is_set():
            raise ConnectionError("the broker is down")
        async with AsyncSession(shop.engine) as session, session.begin():
            if is_first := await shop.is_first_delivery(session, "shop", message.id):
                await session.execute(text(UPDATE.format(message.body)))
        if is_first:
            await look("the relay delivers it, but the acknowledgement is lost")
            raise ConnectionError("the acknowledgement was lost")
        await look("the relay retries, and shop ignores the duplicate")

    outbox = bank.outbox(publish)
    async with coordinator, AsyncSession(bank.engine) as session:
        for end, step in (session.rollback, "roll back"), (session.commit, "commit while the broker is down"):
            await session.execute(text(UPDATE.format(-100)))
            await outbox.send(session, "payments", 100)
            await end()
            await look(f"a debit and its message {step}")
        broker_started.set()
        await until(is_empty, "the relay to publish the message")
        await look("the acknowledgement arrives")
    table(*rows)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The relay warns about the broker's failures, which the table already shows.
    run(__doc__, local_message_table)
