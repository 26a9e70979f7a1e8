"""The shop: stores orders in PostgreSQL, and ensures that each order takes effect in the shop, the warehouse and the bank, or nowhere.

There is one `sell_` function for each transaction mode.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from quorate import QuorateError
from quorate.transactions import Coordinator, RabbitMQ, Refused, RolledBack, SagaContext, branch_key

WAREHOUSE, BANK, COURIER, DATABASE = (os.environ[name] for name in ("WAREHOUSE", "BANK", "COURIER", "DATABASE"))
PRICE = 100

coordinator = Coordinator(os.environ["QUORATE_ENDPOINTS"], service="shop")
xa = coordinator.database("shop_xa", DATABASE, mode="xa")
at = coordinator.database("shop_at", DATABASE, mode="at")
local = coordinator.database("shop", DATABASE, mode="local")
invoices = coordinator.keys()
outbox = local.outbox(RabbitMQ(os.environ["RABBITMQ"], exchange="orders"))
transactional_client = httpx.AsyncClient(event_hooks=coordinator.httpx, timeout=10)
"""The HTTP client that propagates the current transaction to the services that it calls."""
plain_client = httpx.AsyncClient(timeout=5)


async def insert(session: AsyncSession, mode: str, order: str, pieces: int) -> None:
    await session.execute(text("INSERT INTO orders VALUES (:id, :way, :pieces)"), {"id": order, "way": mode, "pieces": pieces})


async def call_services(mode: str, pieces: int) -> None:
    """Calls the warehouse and the bank inside the current transaction."""
    for service, amount in (WAREHOUSE, pieces), (BANK, pieces * PRICE):
        response = await transactional_client.post(f"{service}/take/{mode}", params={"amount": amount})
        response.raise_for_status()


# Two-phase commit (XA), with the cluster's key-value store in the same transaction


async def sell_xa(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=5):
        last = await invoices.get("shop/invoice")
        await invoices.put("shop/invoice", str(int(last.text) + 1 if last else 1))  # Invoice numbers have no gaps.
        await call_services("xa", pieces)
        async with xa.session() as session:
            await insert(session, "xa", order, pieces)


# Three-phase commit: the shop's action is checked first and runs at the end of the block


@xa.action
async def store(session: AsyncSession, order: str, pieces: int) -> None:
    await insert(session, "3pc", order, pieces)


@store.check
async def is_reasonable(session: AsyncSession, order: str, pieces: int) -> bool:
    return pieces < 1_000


async def sell_3pc(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=5, phases=3):
        await store(order, pieces)
        await call_services("3pc", pieces)


# AT mode: plain SQL that commits immediately and is rolled back from the undo log


async def sell_at(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=5):
        async with at.session() as session:
            await insert(session, "at", order, pieces)
        await call_services("at", pieces)


# TCC: try, confirm, cancel


@local.action
async def record_order(session: AsyncSession, mode: str, order: str, pieces: int) -> None:
    await insert(session, mode, order, pieces)


@record_order.cancel
async def delete_order(session: AsyncSession, mode: str, order: str, pieces: int) -> None:
    await session.execute(text("DELETE FROM orders WHERE id = :id"), {"id": order})


async def sell_tcc(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=5):
        await record_order("tcc", order, pieces)
        await call_services("tcc", pieces)


# Saga: steps with compensations, for services that know nothing about Quorate


@coordinator.action
async def book(service: str, amount: int) -> str:
    key = branch_key()
    response = await plain_client.put(f"{service}/bookings/{key}", params={"amount": amount})
    if response.status_code == 409:
        raise Refused(response.text)
    response.raise_for_status()
    return key


@book.cancel
async def cancel_booking(service: str, amount: int) -> None:
    response = await plain_client.delete(f"{service}/bookings/{branch_key()}", params={"amount": amount})
    response.raise_for_status()


async def sell_saga(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=60):
        await record_order("saga", order, pieces)
        await book(WAREHOUSE, pieces)
        await book(BANK, pieces * PRICE)


# Durable saga: continues after a crash, across the Python services and the courier, which is written in Node.js

take_and_charge = coordinator.action(call_services, calls_services=True, timeout=10, backoff_max=2)
book_parcel = coordinator.http_action("book_parcel", f"{COURIER}/book", cancel=f"{COURIER}/cancel", backoff_max=2)


@coordinator.saga("checkout", version=1)
async def checkout(saga: SagaContext, pieces: int) -> None:
    await record_order("durable", saga.id, pieces)
    await take_and_charge("durable", pieces)
    await book_parcel({"pieces": pieces})


async def sell_durable(order: str, pieces: int) -> None:
    run = await checkout.start(order, pieces)
    try:
        await run.result(timeout=20)
    except RolledBack as error:
        raise Refused(error.message) from None


# Transactional messages: the order is stored first, and the other services process it asynchronously


async def sell_messages(order: str, pieces: int) -> None:
    async with coordinator.begin(timeout=5) as tx:
        await tx.send("orders", {"warehouse": pieces, "bank": pieces * PRICE})
        async with local.session() as session:
            await insert(session, "messages", order, pieces)


async def sell_outbox(order: str, pieces: int) -> None:
    async with AsyncSession(local.engine) as session, session.begin():
        await insert(session, "outbox", order, pieces)
        await outbox.send(session, "orders", {"warehouse": pieces, "bank": pieces * PRICE})


MODES = {
    "xa": sell_xa,
    "3pc": sell_3pc,
    "at": sell_at,
    "tcc": sell_tcc,
    "saga": sell_saga,
    "durable": sell_durable,
    "messages": sell_messages,
    "outbox": sell_outbox,
}


@asynccontextmanager
async def running(app: FastAPI) -> AsyncIterator[None]:
    async with local.engine.begin() as connection:
        await connection.execute(text("CREATE TABLE IF NOT EXISTS orders (id VARCHAR(40) PRIMARY KEY, way VARCHAR(20), pieces BIGINT)"))
    async with transactional_client, plain_client, coordinator, coordinator.run_sagas():
        yield


app = FastAPI(lifespan=running)


@app.put("/orders/{mode}/{order}")
async def on_order(mode: str, order: str, pieces: int) -> str:
    """Places an order.

    Status 409 means that the order was refused. After any other error, or if there is no response, use `GET /orders` to find the outcome.
    """
    if mode not in MODES:
        raise HTTPException(404, f"the mode must be one of {', '.join(MODES)}, got {mode!r}")
    await MODES[mode](order, pieces)
    return "sold"


@app.exception_handler(httpx.HTTPStatusError)
async def pass_on(request: Request, error: httpx.HTTPStatusError) -> JSONResponse:
    return JSONResponse(error.response.text, error.response.status_code)


@app.exception_handler(QuorateError)
async def explain(request: Request, error: QuorateError) -> JSONResponse:
    return JSONResponse(error.message, 409 if type(error) is Refused else 503)


@app.get("/orders")
async def on_list() -> dict[str, dict[str, int]]:
    """Returns the quantity of each order, grouped by mode."""
    found: dict[str, dict[str, int]] = {mode: {} for mode in MODES}
    async with local.engine.connect() as connection:
        for order, mode, pieces in await connection.execute(text("SELECT id, way, pieces FROM orders")):
            found[mode][order] = pieces
    return found
