"""Shows transactional messages: a half message is delivered only if the sender's database commits, even if the sender crashes."""

import asyncio
import sys
from pathlib import Path
from secrets import token_hex

from bank_and_shop import BALANCE, UPDATE, BankAndShop, run
from sqlalchemy import text

from quorate import connect
from quorate.testkit.demo import Finding, conclude, introduce, table, until
from quorate.transactions import Coordinator
from quorate.transactions.application.topics.administration import TopicsAdministration

SELL = "import asyncio, sys, half_messages; asyncio.run(half_messages.sell(*sys.argv[1:]))"


async def sell(endpoints: str, url: str, order: str) -> None:
    """Runs in the process that will be killed."""
    coordinator = Coordinator(endpoints, service="demo")
    shop = coordinator.database("shop", url, mode="local")
    async with coordinator, coordinator.begin() as transaction:
        await transaction.send("orders", order)
        async with shop.session() as session:
            await session.execute(text(UPDATE.format(100)))


async def half_count(setup: BankAndShop) -> int:
    """Returns the number of undecided transactions that `quorate transactions messages` lists. Each has one message here."""
    async with connect(setup.cluster.endpoints) as client:
        return (await TopicsAdministration(client, "", token_hex).status()).held_count


async def half_messages(setup: BankAndShop) -> None:
    introduce(
        "A process credits 100 in a PostgreSQL database (shop) and sends an order in the same transaction. The broker holds the order as a "
        "half message, which consumers cannot see. The process is killed with kill -9 during its COMMIT, so the broker has another process "
        "check the database. The first COMMIT fails, and the second succeeds."
    )
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")
    coordinator.database("shop", setup.url("shop"), mode="local")  # This process answers the broker's status checks.
    rows = [("STEP", "SHOP", "HALF MESSAGES", "THE CONSUMER HAS RECEIVED")]
    received: list[str] = []
    credits: dict[str, int] = {}

    async def consume() -> None:
        async for message in coordinator.messages("orders", group="billing"):
            received.append(message.body)
            await message.ack()

    async def is_checked() -> bool:
        return not await half_count(setup)

    async def look(step: str) -> None:
        _, balance = await setup.balances()
        rows.append((step, f"{balance:,}", str(await half_count(setup)), ", ".join(received) or "nothing"))

    async with coordinator, asyncio.TaskGroup() as tasks:
        consuming = tasks.create_task(consume())
        for order, commits in ("order 1", False), ("order 2", True):
            async with setup.holding_shop():
                arguments = setup.cluster.endpoints, setup.url("shop"), order
                sender = await asyncio.create_subprocess_exec(sys.executable, "-c", SELL, *arguments, cwd=Path(__file__).parent)
                await setup.shop_is_held()
                sender.kill()
                await sender.wait()
                await look(f"{order}: the sender is killed during its COMMIT")
                if not commits:
                    await setup.fail_shop()
            await until(is_checked, "the broker's status check")
            if commits:
                await until(lambda: bool(received), "the delivery of the message")
            await look(f"{order}: the status check finds that it {'committed' if commits else 'rolled back'}")
            credits[order] = (await setup.state()).shop - BALANCE - sum(credits.values())
        consuming.cancel()
    table(*rows)
    evidence = {
        order: f"{order} credited {cents}, and was {'' if order in received else 'not '}delivered" for order, cents in credits.items()
    }
    conclude(
        Finding(
            "If the sender's database rolls back, the broker discards the half message.",
            evidence["order 1"],
            not credits["order 1"] and "order 1" not in received,
        ),
        Finding(
            "If it commits, the message is delivered, although the sender died before it could tell the broker.",
            evidence["order 2"],
            credits["order 2"] > 0 and "order 2" in received,
        ),
    )


if __name__ == "__main__":
    run(__doc__, half_messages)
