"""Shows XA from inside two PostgreSQL databases: a prepared branch is invisible and keeps its row locked until the decision.

Two payments each move 100 from `bank` to `shop`. The script looks at the databases after `bank` has voted, and again at the end.
"""

import asyncio
from contextlib import suppress

from bank_and_shop import UPDATE, BankAndShop, run
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from quorate.testkit.demo import table
from quorate.transactions import Coordinator, RolledBack


async def xa(setup: BankAndShop) -> None:
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="xa") for name in ("bank", "shop"))
    rows = [("STEP", "BANK", "SHOP", "PREPARED IN BANK", "BANK'S ROW")]

    async def look(step: str) -> None:
        balances = [f"{balance:,}" for balance in await setup.balances()]
        rows.append((step, *balances, str(await setup.prepared_count("bank")), await setup.row_state()))

    async def pay() -> str:
        with suppress(RolledBack, DBAPIError):
            async with coordinator.begin() as transaction:
                for database, cents in (bank, -100), (shop, 100):
                    async with database.session() as session:
                        await session.execute(text(UPDATE.format(cents)))
        await setup.has_finished()
        return transaction.outcome.value

    async with coordinator:
        await look("before")
        for number, vote in enumerate(("yes", "no"), 1):
            async with setup.holding_shop():
                paying = asyncio.create_task(pay())
                await setup.has_voted("bank")
                await look(f"payment {number}: bank votes yes")
                if vote == "no":
                    await setup.fail_shop()
            await look(f"payment {number}: shop votes {vote}, {await paying}")
    table(*rows)


if __name__ == "__main__":
    run(__doc__, xa)
