"""Shows AT mode: each branch commits locally at once, and an undo log restores its rows if the transaction rolls back."""

from contextlib import suppress

from bank_and_shop import BALANCE, UPDATE, BankAndShop, State, run
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from quorate.testkit.demo import Finding, conclude, introduce, table, until
from quorate.transactions import Coordinator


async def undo_log(setup: BankAndShop) -> None:
    introduce(
        "Two payments in AT mode each move 100 from one PostgreSQL database (bank) to another (shop). In the second, shop's statement "
        "violates a constraint. The script has no code that refunds the money. The table shows what another connection sees."
    )
    await setup.execute("DROP TRIGGER slow_vote ON account", f"ALTER TABLE account ADD CHECK (balance <= {BALANCE + 100})", database="shop")
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    bank, shop = (coordinator.database(name, setup.url(name), mode="at") for name in ("bank", "shop"))
    rows = [("STEP", "BANK", "SHOP", "UNDO RECORDS IN BANK", "BANK'S ROW")]
    states: list[State] = []

    async def undo_count() -> int:
        return await setup.query("SELECT count(*) FROM quorate_undo", "bank")

    async def is_cleaned_up() -> bool:
        return not await undo_count()

    async def look(step: str) -> None:
        states.append(state := await setup.state())
        rows.append((step, *state.balances, str(await undo_count()), state.row))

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
    before, halfway, committed, debited, rolled_back = states
    conclude(
        Finding(
            "Each branch commits at once and keeps no database lock, so readers can see half a payment.",
            f"during payment 1, the row was {halfway.row}, and the total read {halfway.total:,} instead of {before.total:,}",
            halfway.row == "free" and halfway.total < before.total,
        ),
        Finding(
            "On a rollback, the undo record reverses a debit that had already committed.",
            f"during payment 2, bank went from {committed.bank:,} to {debited.bank:,}, and then to {rolled_back.bank:,}",
            debited.bank < committed.bank == rolled_back.bank,
        ),
    )


if __name__ == "__main__":
    run(__doc__, undo_log)
