"""The first problem of two-phase commit: what a transaction has changed stays locked until all of it has ended.

A payment changes a row, then asks a service that takes its time. Meanwhile another customer wants the same row. What it looks like:

    PAYMENT        ANOTHER CUSTOMER WAITS  THE PAYMENT
    naive          3.41 s                  committed
    timeout=1      0.90 s                  rolled back
    phases=3       0.00 s                  committed
    a reservation  0.00 s                  committed

The deadline bounds the wait. With three phases the row is only looked at first, and changed at the end. A reservation (TCC) commits at
once, and leaves no lock behind.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.testkit.demo import table
from quorate.transactions import Coordinator, RolledBack, Transaction

DEADLINE_S = 1
BEGINNING_S = 0.1
"""Until the payment has changed the row."""


async def add(session: AsyncSession, cents: int) -> None:
    await session.execute(text(UPDATE.format(cents)))


async def give_back(session: AsyncSession, cents: int) -> None:
    await add(session, -cents)


async def long_locks(setup: BankAndShop, seconds: float) -> None:
    tx = Coordinator(setup.cluster.endpoints)
    change = tx.database("bank", setup.url("bank"), mode="xa").action(add)
    reserve = tx.database("reservations", setup.url("bank"), mode="local").action(add)
    reserve.cancel(give_back)

    async def pay(begun: AbstractAsyncContextManager[Transaction], action: Callable[[int], Awaitable[None]]) -> None:
        async with begun:
            await action(-100)
            await asyncio.sleep(seconds)

    rows = [("PAYMENT", "ANOTHER CUSTOMER WAITS", "THE PAYMENT")]
    async with tx:
        for name, payment in {
            "naive": lambda: naive_payment(setup.bank, setup.shop, 100, service_s=seconds),
            f"timeout={DEADLINE_S}": lambda: pay(tx.begin(timeout=DEADLINE_S), change),
            "phases=3": lambda: pay(tx.begin(phases=3), change),
            "a reservation": lambda: pay(tx.begin(), reserve),
        }.items():
            paying = asyncio.create_task(payment())
            await asyncio.sleep(BEGINNING_S)
            waited = await setup.wait_for_row(2 * seconds + 5)
            try:
                await paying
                rows.append((name, waited, "committed"))
            except RolledBack:
                rows.append((name, waited, "rolled back"))
    table(*rows)


if __name__ == "__main__":
    run(__doc__, long_locks, seconds=3)
