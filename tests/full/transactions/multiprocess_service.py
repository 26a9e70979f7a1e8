"""A service for several worker processes, configured by the environment variables ENDPOINTS, SHOP and MODE."""

import asyncio
import os
from contextlib import asynccontextmanager

from fastapi import Depends, FastAPI
from sqlalchemy import text

from quorate.transactions import Coordinator, TransactionMiddleware

tx = Coordinator(os.environ.get("ENDPOINTS"), service="shop")
shop = tx.database("shop", os.environ["SHOP"], mode=os.environ["MODE"])


async def publish(topic, message) -> None:
    async with shop.engine.begin() as connection:
        await connection.execute(text("INSERT INTO published (id) VALUES (:id)"), {"id": message.body})


outbox = shop.outbox(publish)


async def check_schema() -> None:
    async with shop.engine.connect() as connection:
        await connection.execute(text("SELECT count(*) FROM orders"))


if os.environ.get("USES_ENGINE_AT_IMPORT"):
    asyncio.run(check_schema())  # This leaves a pooled connection behind, which forked workers inherit.


@asynccontextmanager
async def lifespan(app):
    async with tx:
        yield


async def open_session():
    async with tx.begin(), shop.session() as session:
        yield session


app = FastAPI(lifespan=lifespan)
app.add_middleware(TransactionMiddleware, coordinator=tx)


@app.post("/orders/{id}")
async def order(id: int, session=Depends(open_session)) -> int:  # noqa: B008
    await session.execute(text("INSERT INTO orders (id) VALUES (:id)"), {"id": id})
    if shop.mode == "xa":
        await outbox.send(session, "orders", id, key="all")
    return os.getpid()
