"""Demonstrates a problem of two-phase commit: changed rows stay locked until the whole transaction has ended."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.testkit.demo import Finding, conclude, introduce, table, until
from quorate.transactions import Coordinator, RolledBack, Transaction

DEADLINE_S = 1


async def add(session: AsyncSession, cents: int) -> None:
    await session.execute(text(UPDATE.format(cents)))


async def refund(session: AsyncSession, cents: int) -> None:
    await add(session, -cents)


async def long_locks(setup: BankAndShop, seconds: float) -> None:
    introduce(
        f"A payment debits an account in PostgreSQL and then calls a service that takes {seconds:g} s. Meanwhile, another customer updates "
        "the same row. The payment runs as plain two-phase commit (naive), with a timeout, with three phases, and as TCC."
    )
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

    waits, outcomes = {}, {}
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
            waits[name] = await setup.wait_for_row(2 * seconds + 5)
            try:
                await paying
                outcomes[name] = "committed"
            except RolledBack:
                outcomes[name] = "rolled back"
    table(("PAYMENT", "ANOTHER CUSTOMER WAITS", "OUTCOME"), *((name, str(waits[name]), outcomes[name]) for name in waits))
    naive, bounded, three_phases, tcc = waits.values()
    conclude(
        Finding(
            "Two-phase commit keeps a changed row locked until the whole transaction ends.",
            f"the other customer waited {naive} during a call of {seconds:g} s",
            naive.seconds > seconds / 2,
        ),
        Finding(
            "A timeout bounds the wait, at the price of the payment.",
            f"the wait was {bounded}, and the payment {outcomes[f'timeout={DEADLINE_S}']}",
            bounded.seconds < naive.seconds and outcomes[f"timeout={DEADLINE_S}"] == "rolled back",
        ),
        Finding(
            "3PC only checks the row until the end, and TCC commits a reservation at once, so neither holds a lock during the call.",
            f"the waits were {three_phases} and {tcc}",
            max(three_phases.seconds, tcc.seconds) < seconds / 2,
        ),
    )


if __name__ == "__main__":
    run(__doc__, long_locks, seconds=3)
