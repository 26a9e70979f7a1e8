"""Demonstrates a problem of two-phase commit: the coordinator dies between the votes and the decision."""

import asyncio
import sys
from pathlib import Path

from bank_and_shop import BALANCE, UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text

from quorate import connect
from quorate.testkit.demo import Finding, conclude, introduce, table
from quorate.transactions import Coordinator, Database

FINISHED_WITHIN_S = 60
PAY = "import asyncio, sys, coordinator_dies; asyncio.run(coordinator_dies.pay(*sys.argv[1:]))"


def declare(coordinator: Coordinator, *urls: str) -> list[Database]:
    return [coordinator.database(name, url, mode="xa") for name, url in zip(("bank", "shop"), urls)]


async def pay(endpoints: str, *urls: str) -> None:
    """Makes the payment. This function runs in the process that will be killed. If `endpoints` is empty, it uses the naive coordinator."""
    if not endpoints:
        await naive_payment(*urls, 100)
        return
    coordinator = Coordinator(endpoints, service="demo")
    databases = declare(coordinator, *urls)
    async with coordinator, coordinator.begin(timeout=60):
        for database, cents in zip(databases, (-100, 100)):
            async with database.session() as session:
                await session.execute(text(UPDATE.format(cents)))


async def kill_leader(setup: BankAndShop) -> None:
    async with connect(setup.cluster.endpoints, group="_transactions") as client:
        await asyncio.to_thread(setup.cluster.kill, (await client.status()).node)


async def coordinator_dies(setup: BankAndShop, seconds: float) -> None:
    introduce(
        "A process pays 100 from one PostgreSQL database (bank) to another (shop), and is killed with kill -9 once bank has voted yes. "
        "Another customer then updates the same row. The naive coordinator lives in that process. Quorate's is replicated, and its leader "
        "node is killed too."
    )
    urls = setup.url("bank"), setup.url("shop")
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    declare(coordinator, *urls)
    waits, states = {}, {}
    for name, arguments in ("naive", ("", setup.bank, setup.shop)), ("quorate", (setup.cluster.endpoints, *urls)):
        await setup.reset()
        async with coordinator:  # This stands in for another process of the same service.
            async with setup.holding_shop():
                process = await asyncio.create_subprocess_exec(sys.executable, "-c", PAY, *arguments, cwd=Path(__file__).parent)
                await setup.has_voted("bank")
                process.kill()
                await process.wait()
            if name == "quorate":
                await kill_leader(setup)
            waits[name] = await setup.wait_for_row(seconds if name == "naive" else FINISHED_WITHIN_S)
            states[name] = await setup.state()
    table(("COORDINATOR", "ANOTHER CUSTOMER WAITS", "BANK", "SHOP"), *((name, str(waits[name]), *states[name].balances) for name in waits))
    naive, replicated = states.values()
    conclude(
        Finding(
            "A participant that has voted yes cannot decide alone. If the only coordinator dies, the row stays locked until an operator "
            "ends the transaction.",
            f"the customer waited {waits['naive']}, and the row is {naive.row}; prepared transactions in bank: {naive.prepared_count}",
            naive.row == "locked" and naive.prepared_count > 0,
        ),
        Finding(
            "A replicated coordinator outlives the process and its own leader. It rolls the payment back, which frees the row.",
            f"the customer waited {waits['quorate']}, and the balances are {' and '.join(replicated.balances)}",
            waits["quorate"].has_ended and replicated.bank == replicated.shop == BALANCE,
        ),
    )


if __name__ == "__main__":
    run(__doc__, coordinator_dies, seconds=10)
