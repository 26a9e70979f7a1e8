"""Demonstrates a problem of two-phase commit: a participant votes yes and is then unavailable in phase two.

The `bank` database votes and then refuses connections for a while. The `shop` database commits. Sample output, after `bank` has recovered:

    COORDINATOR  BANK   SHOP   PREPARED IN BANK
    before       1,000  1,000  0
    naive        1,000  1,100  1
    quorate      900    1,100  0

The naive coordinator gets an error in phase two and never retries, which leaves a surplus of 100 and a locked row. Quorate's decision is in
the log, so any process that can reach the database applies it.
"""

import asyncio
import logging
from contextlib import suppress

import asyncpg
from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text

from quorate.testkit.demo import table
from quorate.transactions import Coordinator


async def second_phase(setup: BankAndShop, seconds: float) -> None:
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="xa") for name in ("bank", "shop"))

    async def pay() -> None:
        async with coordinator.begin():
            for database, cents in (bank, -100), (shop, 100):
                async with database.session() as session:
                    await session.execute(text(UPDATE.format(cents)))

    async def state(name: str) -> tuple[str, ...]:
        return name, *(f"{balance:,}" for balance in await setup.balances()), str(await setup.prepared_count("bank"))

    rows = [("COORDINATOR", "BANK", "SHOP", "PREPARED IN BANK"), await state("before")]
    for name in "naive", "quorate":
        await setup.reset()
        async with coordinator:
            async with setup.holding_shop():
                paying = asyncio.create_task(pay() if name == "quorate" else naive_payment(setup.bank, setup.shop, 100))
                await setup.has_voted("bank")
                await setup.cut_off("bank")
            # asyncpg's error depends on how much of the disconnection it has seen.
            with suppress(asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, ConnectionError):
                await paying
            await asyncio.sleep(seconds)  # This is the length of the outage.
            await setup.restore("bank")
            if name == "quorate":
                await setup.has_finished()
            rows.append(await state(name))
    table(*rows)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The coordinator warns about each retry during the outage.
    run(__doc__, second_phase, seconds=3)
