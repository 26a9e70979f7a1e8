"""The program that runs both the warehouse service (stock in MariaDB) and the bank service (money in PostgreSQL).

Each service keeps one balance per transaction mode. An order deducts from that balance, which must not fall below zero.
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
GOODS = ("xa", "3pc", "at", "tcc", "saga", "durable", "messages", "outbox")
"""Each mode has its own balance, so that a discrepancy shows which mode caused it."""

coordinator = Coordinator(os.environ["QUORATE_ENDPOINTS"], service=NAME)
xa = coordinator.database(f"{NAME}_xa", DATABASE, mode="xa")
at = coordinator.database(f"{NAME}_at", DATABASE, mode="at")
local = coordinator.database(NAME, DATABASE, mode="local")


async def take(session: AsyncSession, goods: str, amount: int) -> None:
    update = text("UPDATE part SET free = free - :amount WHERE goods = :goods AND free >= :amount")
    changed = await session.execute(update, {"amount": amount, "goods": goods})
    if changed.rowcount == 0:
        raise HTTPException(409, f"the {NAME} cannot deduct {amount}: its balance is too low")


# TCC: try, then confirm or cancel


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


# The shop's durable saga: an action and its compensation


@local.action
async def deduct(session: AsyncSession, amount: int) -> None:
    await take(session, "durable", amount)


@deduct.cancel
async def refund(session: AsyncSession, amount: int) -> None:
    await take(session, "durable", -amount)


# Messages: deductions for orders that the shop has already stored


async def handle_order(message_id: str, goods: str, amount: int) -> None:
    """Handles a message. Messages are delivered at least once, and the inbox makes each one take effect exactly once."""
    async with AsyncSession(local.engine) as session, session.begin():
        if await local.is_first_delivery(session, "orders", message_id):
            await take(session, goods, amount)


async def consume_topic() -> None:
    """Consumes orders from a Quorate topic."""
    async for message in coordinator.messages("orders", group=NAME):
        await handle_order(message.id, "messages", message.body[NAME])
        await message.ack()


async def consume_queue() -> None:
    """Consumes orders from RabbitMQ, to which the shop's outbox publishes."""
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
                    await handle_order(str(message.message_id), "outbox", json.loads(message.body)[NAME])


async def run_forever(work) -> None:
    """Runs a consumer forever, and restarts it when the broker or the database is unavailable."""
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
    async with coordinator, asyncio.TaskGroup() as tasks:
        following = [tasks.create_task(run_forever(work)) for work in (consume_topic, consume_queue)]
        yield
        for task in following:
            task.cancel()


app = FastAPI(lifespan=running)
app.add_middleware(TransactionMiddleware, coordinator=coordinator)


@app.post("/take/{mode}")
async def on_take(mode: str, amount: int) -> None:
    """Deducts an amount inside the caller's transaction."""
    match mode:
        case "xa" | "3pc":  # The branch holds its locks until the transaction is decided.
            async with xa.session() as session:
                await take(session, mode, amount)
        case "at":  # The branch commits immediately, and is undone if the transaction rolls back.
            async with at.session() as session:
                await take(session, mode, amount)
        case "tcc":
            await reserve(amount)
        case "durable":
            await deduct(amount)
        case _:
            raise HTTPException(404, f'unknown mode {mode!r:.80}; use "xa", "3pc", "at", "tcc" or "durable"')


# In the saga, the following endpoints act as a third-party service that supports idempotency keys but not transactions.


@app.put("/bookings/{key}")
async def book(key: str, amount: int) -> None:
    async with AsyncSession(local.engine) as session, session.begin():
        if await local.is_first_delivery(session, "book", key):
            await take(session, "saga", amount)


@app.delete("/bookings/{key}")
async def cancel(key: str, amount: int) -> None:
    async with AsyncSession(local.engine) as session, session.begin():
        was_booked = not await local.is_first_delivery(session, "book", key)  # This uses up the key, so a late booking has no effect.
        if await local.is_first_delivery(session, "cancel", key) and was_booked:
            await take(session, "saga", -amount)


@app.get("/taken")
async def taken() -> dict[str, int]:
    """Returns the amount deducted in each transaction mode. A mode's amount is -1 while a reservation is still open in that mode."""
    async with local.engine.connect() as connection:
        rows = await connection.execute(text("SELECT goods, free, held FROM part"))
        return {goods: START - free if held == 0 else -1 for goods, free, held in rows}
