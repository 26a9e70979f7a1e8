"""Sends messages to an outbox and waits until its relay has delivered them."""

import asyncio

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions.databases.connections import Connections
from quorate.transactions.outbox.outbox import Outbox

SOON_S = 20.0
POLL_S = 0.02


async def send(outbox: Outbox, shop: Connections, *bodies: object, key: str | None = None) -> None:
    async with AsyncSession(shop.engine) as session, session.begin():
        for body in bodies:
            await outbox.send(session, "orders", body, key=key)


async def backlog(shop: Connections) -> int:
    async with shop.engine.connect() as connection:
        return int(await connection.scalar(text("SELECT COUNT(*) FROM quorate_outbox")) or 0)


async def until_empty(shop: Connections) -> None:
    async with asyncio.timeout(SOON_S):
        while True:
            if not await backlog(shop):
                return
            await asyncio.sleep(POLL_S)
