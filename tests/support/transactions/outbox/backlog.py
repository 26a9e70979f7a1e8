"""Sends messages to an outbox and waits until its relay has delivered them."""

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions.outbox.outbox import Outbox
from quorate.transactions.sql.connections import Connections
from tests.support.waiting import until


async def send(outbox: Outbox, shop: Connections, *bodies: object, key: str | None = None) -> None:
    async with AsyncSession(shop.engine) as session, session.begin():
        for body in bodies:
            await outbox.send(session, "orders", body, key=key)


async def backlog(shop: Connections) -> int:
    async with shop.engine.connect() as connection:
        return int(await connection.scalar(text("SELECT COUNT(*) FROM quorate_outbox")) or 0)


async def until_empty(shop: Connections) -> None:
    async def is_empty() -> bool:
        return not await backlog(shop)

    await until(is_empty, "the outbox is empty")
