"""Shows AT mode: each branch commits locally at once, and an undo log restores its rows if the transaction rolls back.

Two payments each move 100 from `bank` to `shop`. In the second, the shop's statement violates a constraint. The script has no code that
refunds the money.
"""

from contextlib import suppress

from bank_and_shop import BALANCE, UPDATE, BankAndShop, run
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from quorate.testkit.demo import table, until
from quorate.transactions import Coordinator


async def undo_log(setup: BankAndShop) -> None:
    await setup.execute("DROP TRIGGER slow_vote ON account", f"ALTER TABLE account ADD CHECK (balance <= {BALANCE + 100})", database="shop")
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="at") for name in ("bank", "shop"))
    rows = [("STEP", "BANK", "SHOP", "UNDO RECORDS IN BANK", "BANK'S ROW")]

    async def undo_count() -> int:
        return await setup.query("SELECT count(*) FROM quorate_undo", "bank")

    async def is_cleaned_up() -> bool:
        return not await undo_count()

    async def look(step: str) -> None:
        rows.append((step, *(f"{balance:,}" for balance in await setup.balances()), str(await undo_count()), await setup.row_state()))

    async with coordinator:
        await look("before")
        for number, event in enumerate(("shop is credited", "shop's UPDATE fails"), 1):
            with suppress(IntegrityError):
                async with coordinator.begin() as transaction:
                    async with bank.session() as session:
                        await session.execute(text(UPDATE.format(-100)))
                    await look(f"payment {number}: bank commits locally")
                    async with shop.session() as session:
                        await session.execute(text(UPDATE.format(100)))
            await until(is_cleaned_up, "the removal of the undo records")
            await look(f"payment {number}: {event}, {transaction.outcome.value}")
    table(*rows)


if __name__ == "__main__":
    run(__doc__, undo_log)
