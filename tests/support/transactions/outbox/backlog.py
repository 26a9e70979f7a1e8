"""Sends messages to an outbox and waits until its relay has delivered them."""

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.sql_routing import ON_PRIMARY
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.sql.connections import Connections
from tests.support.waiting import until


async def send(outbox: Outbox, shop: Connections, *bodies: object, key: str | None = None) -> None:
    async with AsyncSession(shop.engine) as session, session.begin():
        for body in bodies:
            await outbox.send(session, "orders", body, key=key)


async def backlog(shop: Connections) -> int:
    async with shop.engine.connect() as connection:
        return int(await connection.scalar(text(f"{ON_PRIMARY}SELECT COUNT(*) FROM quorate_outbox")) or 0)


async def until_empty(shop: Connections) -> None:
    """Waits for as long as the backlog keeps shrinking, so that the time limit does not depend on its size."""

    async def has_shrunk() -> bool:
        return await backlog(shop) <= 0.9 * count

    while count := await backlog(shop):
        await until(has_shrunk, f"the outbox delivers its {count} messages")
