"""Demonstrates a problem of two-phase commit: a participant votes yes and is then unavailable in phase two."""

import asyncio
import logging
from contextlib import suppress

import asyncpg
from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text

from quorate.testkit.demo import Finding, conclude, introduce, table
from quorate.transactions import Coordinator


async def second_phase(setup: BankAndShop, seconds: float) -> None:
    introduce(
        "A payment moves 100 from one PostgreSQL database (bank) to another (shop). After voting yes, bank refuses connections for "
        f"{seconds:g} s, so only shop receives the decision to commit. The table shows both databases after bank has recovered."
    )
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="xa") for name in ("bank", "shop"))

    async def pay() -> None:
        async with coordinator.begin():
            for database, cents in (bank, -100), (shop, 100):
                async with database.session() as session:
                    await session.execute(text(UPDATE.format(cents)))

    states = {"before": await setup.state()}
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
            states[name] = await setup.state()
    rows = [(name, *state.balances, str(state.prepared_count)) for name, state in states.items()]
    table(("COORDINATOR", "BANK", "SHOP", "PREPARED IN BANK"), *rows)
    before, naive, logged = states.values()
    conclude(
        Finding(
            "A coordinator that does not log its decision cannot finish phase two, so the payment stays half applied.",
            f"the total went from {before.total:,} to {naive.total:,}, and the row in bank is {naive.row}",
            naive.total != before.total and naive.prepared_count > 0,
        ),
        Finding(
            "Quorate logs the decision and retries it until the database is back, so the payment completes.",
            f"the total is {logged.total:,}, and the row in bank is {logged.row}",
            logged.total == before.total and logged.bank < before.bank and not logged.prepared_count,
        ),
    )


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The coordinator warns about each retry during the outage.
    run(__doc__, second_phase, seconds=3)
