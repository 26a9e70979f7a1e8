"""Demonstrates a problem of two-phase commit: changed rows stay locked until the whole transaction has ended.

A payment updates a row and then calls a slow service. Meanwhile, another customer tries to update the same row. Sample output:

    PAYMENT    ANOTHER CUSTOMER WAITS  OUTCOME
    naive      2.98 s                  committed
    timeout=1  0.97 s                  rolled back
    phases=3   0.00 s                  committed
    TCC        0.00 s                  committed

A timeout bounds the wait. With three phases, the row is only checked at first and is updated at the end. A TCC action commits immediately
and holds no lock afterwards.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.testkit.demo import table, until
from quorate.transactions import Coordinator, RolledBack, Transaction

DEADLINE_S = 1


async def add(session: AsyncSession, cents: int) -> None:
    await session.execute(text(UPDATE.format(cents)))


async def refund(session: AsyncSession, cents: int) -> None:
    await add(session, -cents)


async def long_locks(setup: BankAndShop, seconds: float) -> None:
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    change = coordinator.database("bank", setup.url("bank"), mode="xa").action(add)
    reserve = coordinator.database("reservations", setup.url("bank"), mode="local").action(add)
    reserve.cancel(refund)
    service_called = asyncio.Event()

    async def slow_service() -> None:
        service_called.set()
        await asyncio.sleep(seconds)

    async def pay(begun: AbstractAsyncContextManager[Transaction], action: Callable[[int], Awaitable[None]]) -> None:
        async with begun:
            await action(-100)
            await slow_service()

    rows = [("PAYMENT", "ANOTHER CUSTOMER WAITS", "OUTCOME")]
    async with coordinator:
        for name, payment in {
            "naive": lambda: naive_payment(setup.bank, setup.shop, 100, service=slow_service),
            f"timeout={DEADLINE_S}": lambda: pay(coordinator.begin(timeout=DEADLINE_S), change),
            "phases=3": lambda: pay(coordinator.begin(phases=3), change),
            "TCC": lambda: pay(coordinator.begin(), reserve),
        }.items():
            service_called.clear()
            paying = asyncio.create_task(payment())
            await until(lambda paying=paying: service_called.is_set() or paying.done(), "the payment to call the service")
            waited = await setup.wait_for_row(2 * seconds + 5)
            try:
                await paying
                rows.append((name, waited, "committed"))
            except RolledBack:
                rows.append((name, waited, "rolled back"))
    table(*rows)


if __name__ == "__main__":
    run(__doc__, long_locks, seconds=3)
