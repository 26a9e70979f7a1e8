"""The warehouse, which has pieces in MariaDB, and the bank, which has money in PostgreSQL: two services of one program.

Both keep an amount of each kind of goods that may not fall below zero, and take from it in whatever way an order asks for.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import aio_pika
from fastapi import FastAPI, HTTPException
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions import Coordinator, TransactionMiddleware

NAME, DATABASE, START = os.environ["NAME"], os.environ["DATABASE"], 1_000_000_000
GOODS = ("xa", "3pc", "at", "tcc", "saga", "messages", "outbox")
"""Each way of selling has its own, so that a mistake shows whose it is."""

tx = Coordinator(os.environ["QUORATE_ENDPOINTS"])
xa = tx.database(f"{NAME}_xa", DATABASE, mode="xa")
at = tx.database(f"{NAME}_at", DATABASE, mode="at")
local = tx.database(NAME, DATABASE, mode="local")


async def take(session: AsyncSession, goods: str, amount: int) -> None:
    update = text("UPDATE part SET free = free - :amount WHERE goods = :goods AND free >= :amount")
    changed = await session.execute(update, {"amount": amount, "goods": goods})
    if changed.rowcount == 0:
        raise HTTPException(409, f"the {NAME} has not so much left")


# TCC: reserve, then use or release


@local.action
async def reserve(session: AsyncSession, amount: int) -> None:
    await take(session, "tcc", amount)
    await session.execute(text("UPDATE part SET held = held + :n WHERE goods = 'tcc'"), {"n": amount})


@reserve.confirm
async def use(session: AsyncSession, amount: int) -> None:
    await session.execute(text("UPDATE part SET held = held - :n WHERE goods = 'tcc'"), {"n": amount})


@reserve.cancel
async def release(session: AsyncSession, amount: int) -> None:
    await session.execute(text("UPDATE part SET free = free + :n, held = held - :n WHERE goods = 'tcc'"), {"n": amount})


# Messages: what follows from an order that is stored


async def follow(message_id: str, goods: str, amount: int) -> None:
    """Messages come at least once, and take effect once."""
    async with AsyncSession(local.engine) as session, session.begin():
        if await local.first(session, "orders", message_id):
            await take(session, goods, amount)


async def follow_topic() -> None:
    """Quorate's own topics."""
    async for message in tx.messages("orders", group=NAME):
        await follow(message.id, "messages", message.body[NAME])
        await message.done()


async def follow_queue() -> None:
    """RabbitMQ, to which the shop's outbox publishes."""
    connection = await aio_pika.connect_robust(os.environ["RABBITMQ"])
    async with connection:
        channel = await connection.channel()
        await channel.set_qos(10)
        orders = await channel.declare_exchange("orders", "fanout", durable=True)
        queue = await channel.declare_queue(f"orders.{NAME}", durable=True)
        await queue.bind(orders)
        async with queue.iterator() as messages:
            async for message in messages:
                async with message.process(requeue=True):
                    await follow(str(message.message_id), "outbox", json.loads(message.body)[NAME])


async def repeat(work) -> None:
    """A broker or a database may be away for a while."""
    while True:
        with suppress(Exception):
            await work()
        await asyncio.sleep(1)


@asynccontextmanager
async def running(app: FastAPI) -> AsyncIterator[None]:
    async with local.engine.begin() as connection:
        await connection.execute(text("CREATE TABLE IF NOT EXISTS part (goods VARCHAR(20) PRIMARY KEY, free BIGINT, held BIGINT)"))
        if not await connection.scalar(text("SELECT COUNT(*) FROM part")):
            for goods in GOODS:
                await connection.execute(text("INSERT INTO part VALUES (:goods, :start, 0)"), {"goods": goods, "start": START})
    async with tx, asyncio.TaskGroup() as tasks:
        following = [tasks.create_task(repeat(work)) for work in (follow_topic, follow_queue)]
        yield
        for task in following:
            task.cancel()


app = FastAPI(lifespan=running)
app.add_middleware(TransactionMiddleware, coordinator=tx)


@app.post("/take/{way}")
async def on_take(way: str, amount: int) -> None:
    """Inside the transaction of who calls."""
    match way:
        case "xa" | "3pc":  # open until everybody has prepared
            async with xa.session() as session:
                await take(session, way, amount)
        case "at":  # committed at once, and written back if the rest fails
            async with at.session() as session:
                await take(session, way, amount)
        case "tcc":
            await reserve(amount)
        case _:
            raise HTTPException(404, f"nothing is sold by {way!r}")


# For the saga this is another company's service. It knows no transactions, only keys that make a repeated request harmless.


@app.put("/bookings/{key}")
async def book(key: str, amount: int) -> None:
    async with AsyncSession(local.engine) as session, session.begin():
        if await local.first(session, "book", key):
            await take(session, "saga", amount)


@app.delete("/bookings/{key}")
async def cancel(key: str, amount: int) -> None:
    async with AsyncSession(local.engine) as session, session.begin():
        was_booked = not await local.first(session, "book", key)  # if not, its key is used now, and a late booking does nothing
        if await local.first(session, "cancel", key) and was_booked:
            await take(session, "saga", -amount)


@app.get("/taken")
async def taken() -> dict[str, int]:
    """How much of each is gone; -1 where something is still held."""
    async with local.engine.connect() as connection:
        rows = await connection.execute(text("SELECT goods, free, held FROM part"))
        return {goods: START - free if held == 0 else -1 for goods, free, held in rows}
