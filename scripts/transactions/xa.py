"""Shows XA from inside two PostgreSQL databases: a prepared branch is invisible and keeps its row locked until the decision."""

import asyncio
from contextlib import suppress

from bank_and_shop import UPDATE, BankAndShop, State, run
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from quorate.testkit.demo import Finding, conclude, introduce, table
from quorate.transactions import Coordinator, RolledBack


async def xa(setup: BankAndShop) -> None:
    introduce(
        "Two XA payments each move 100 from one PostgreSQL database (bank) to another (shop). Shop votes yes on the first and no on the "
        "second. The table shows what another connection sees after each vote."
    )
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="xa") for name in ("bank", "shop"))
    states: dict[str, State] = {}

    async def look(step: str) -> None:
        states[step] = await setup.state()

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
    rows = [(step, *state.balances, str(state.prepared_count), state.row) for step, state in states.items()]
    table(("STEP", "BANK", "SHOP", "PREPARED IN BANK", "BANK'S ROW"), *rows)
    before, prepared, committed, _, rolled_back = states.values()
    conclude(
        Finding(
            "A prepared debit is invisible to readers, and blocks writers until the decision.",
            f"after bank's vote, its balance read {prepared.bank:,} and its row was {prepared.row}",
            prepared.bank == before.bank and prepared.row == "locked",
        ),
        Finding(
            "If all databases vote yes, all of them commit.",
            f"payment 1 changed bank by {committed.bank - before.bank:+} and shop by {committed.shop - before.shop:+}",
            before.bank - committed.bank == committed.shop - before.shop > 0,
        ),
        Finding(
            "A single no also rolls back the branch that was already prepared.",
            f"payment 2 changed bank by {rolled_back.bank - committed.bank}, and left its row {rolled_back.row}",
            rolled_back == committed,
        ),
    )


if __name__ == "__main__":
    run(__doc__, xa)
