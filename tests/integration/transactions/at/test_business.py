"""Many concurrent transactions move amounts between rows and fail halfway. No data is lost, and no records remain."""

import asyncio
from contextvars import Context
from random import Random

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from quorate.errors import QuorateError
from quorate.transactions.model.administration import Administration
from tests.support.transactions.at.shop import Shop, Stop, in_gate_on
from tests.support.waiting import PATIENCE_S, until

ROWS, TELLERS, MOVES = 6, 8, 12


@pytest.mark.full
@in_gate_on("postgresql")
async def test_concurrent_failing_transactions_lose_no_data_and_leave_no_records(shop: Shop) -> None:
    await shop.execute("CREATE TABLE item (id INTEGER PRIMARY KEY, n INT CHECK (n >= 0))")
    await shop.execute(f"INSERT INTO item VALUES {', '.join(f'({number}, 100)' for number in range(ROWS))}")
    outcomes: list[str] = []

    async def move(rng: Random) -> None:
        """Moves an amount in two local transactions, the second of which may never run."""
        source, target = sorted(rng.sample(range(ROWS), 2))  # opposite orders would deadlock
        async with shop.tx.begin(timeout=PATIENCE_S):
            for id, change in (source, -7), (target, 7):
                async with shop.database.session() as session:
                    await session.execute(text("UPDATE item SET n = n + :change WHERE id = :id"), {"change": change, "id": id})
                if rng.random() < 0.2:
                    raise Stop

    async def work(number: int) -> None:
        rng = Random(number)
        for _ in range(MOVES):
            try:
                await move(rng)
                outcomes.append("done")
            except (Stop, QuorateError, DBAPIError) as error:
                outcomes.append(type(error).__name__)

    async with shop.tx:
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.create_task(work(number), context=Context()) for number in range(TELLERS)))
        await until(lambda: is_finished(shop))
    assert [(100 * ROWS,)] == await shop.rows("SELECT sum(n) FROM item")
    assert {"done", "Stop"} <= set(outcomes), outcomes


async def is_finished(shop: Shop) -> bool:
    """Whether no transaction and no undo record is left."""
    assert shop.tx._cluster is not None
    return (await Administration(shop.tx._cluster).status(limit=10)).total + await shop.records() == 0
