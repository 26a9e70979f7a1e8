"""Another process rolls back what a killed application committed in AT mode."""

import asyncio
import sys

import pytest

from quorate.transactions import Coordinator
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop
from tests.support.waiting import until

PROCESS = """
import asyncio, sys
from sqlalchemy import text
from quorate.transactions import Coordinator

async def main(data, url):
    tx = Coordinator(data=data)
    shop = tx.database("shop", url, mode="at")
    async with tx, tx.begin(timeout=600):
        for _ in range(2):
            async with shop.session() as session:
                await session.execute(text("UPDATE item SET n = n + 1"))
        print("committed", flush=True)
        await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.full
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)  # it takes seconds until a process counts as dead
async def test_a_recovery_worker_undoes_the_local_commit_of_a_killed_process(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    command = [sys.executable, "-c", PROCESS, str(shop.data), shop.url]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    assert b"committed\n" == await process.stdout.readline()
    process.kill()
    await process.wait()
    before = await shop.rows(ALL)
    tx = Coordinator(data=shop.data)
    tx.finish_branches_in("shop", shop.url)

    async def is_undone() -> bool:
        return START == await shop.rows(ALL)

    async with tx:
        await until(is_undone, "the rows are as they were before the transaction")

    assert START != before
    assert 0 == await shop.records()
