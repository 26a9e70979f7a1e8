"""Demonstrates a problem of two-phase commit: the coordinator dies between the votes and the decision.

A process makes a payment. Once the `bank` database has voted, the process is killed with kill -9. For Quorate, the coordinator's leader
node is killed too. Meanwhile, another customer tries to update the same row. Sample output:

    COORDINATOR  ANOTHER CUSTOMER WAITS  BANK   SHOP
    naive        longer than 10 s        1,000  1,000
    quorate      5.38 s                  1,000  1,000

Only the naive coordinator knew its decision, so its branches stay prepared and their rows stay locked until an operator ends them.
Quorate's log survives on the other nodes. They detect that the process has died and decide to roll back, and any process that declares the
databases applies that decision.
"""

import asyncio
import sys
from pathlib import Path

from bank_and_shop import UPDATE, BankAndShop, naive_payment, run
from sqlalchemy import text

from quorate import connect
from quorate.testkit.demo import table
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
    urls = setup.url("bank"), setup.url("shop")
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    declare(coordinator, *urls)
    rows = [("COORDINATOR", "ANOTHER CUSTOMER WAITS", "BANK", "SHOP")]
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
            waited = await setup.wait_for_row(seconds if name == "naive" else FINISHED_WITHIN_S)
            rows.append((name, waited, *(f"{balance:,}" for balance in await setup.balances())))
    table(*rows)


if __name__ == "__main__":
    run(__doc__, coordinator_dies, seconds=10)
