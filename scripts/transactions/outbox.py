"""Shows the local message table (transactional outbox): a message commits with the data, survives an outage, and takes effect once."""

import asyncio
import logging

from bank_and_shop import BALANCE, UPDATE, BankAndShop, run
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.testkit.demo import Finding, conclude, introduce, table, until
from quorate.transactions import Coordinator, OutboxMessage


async def local_message_table(setup: BankAndShop) -> None:
    introduce(
        "One PostgreSQL database (bank) debits 100 and stores a message in the same local transaction. A relay publishes the message, and "
        "another database (shop) credits 100. The broker is down at first, and later loses an acknowledgement."
    )
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="local") for name in ("bank", "shop"))
    rows = [("STEP", "BANK", "SHOP", "MESSAGES IN BANK'S TABLE")]
    broker_started = asyncio.Event()
    stored_counts: list[int] = []
    deliveries: list[OutboxMessage] = []

    async def message_count() -> int:
        return await setup.query("SELECT count(*) FROM quorate_outbox", "bank")

    async def is_empty() -> bool:
        return not await message_count()

    async def look(step: str) -> None:
        stored_counts.append(await message_count())
        rows.append((step, *(f"{balance:,}" for balance in await setup.balances()), str(stored_counts[-1])))

    async def publish(topic: str, message: OutboxMessage) -> None:
        if not broker_started.is_set():
            raise ConnectionError("the broker is down")
        deliveries.append(message)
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
    after_rollback, after_commit, *_ = stored_counts
    end = await setup.state()
    conclude(
        Finding(
            "The message is stored if and only if the debit commits, even while the broker is down.",
            f"messages stored after the rollback: {after_rollback}, and after the commit: {after_commit}",
            (after_rollback, after_commit) == (0, 1),
        ),
        Finding(
            "Delivery is at least once, so the receiver records message IDs, and the message takes effect only once.",
            f"after {len(deliveries)} deliveries, bank has changed by {end.bank - BALANCE:+} and shop by {end.shop - BALANCE:+}",
            len(deliveries) > 1 and BALANCE - end.bank == end.shop - BALANCE > 0,
        ),
    )


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The relay warns about the broker's failures, which the table already shows.
    run(__doc__, local_message_table)
