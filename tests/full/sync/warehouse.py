"""The service that the applications of the framework guides call, once for WSGI and once for ASGI. Both take a piece from the stock."""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI
from flask import Flask
from sqlalchemy import text

from quorate import transactions as aio
from quorate.sync import transactions as sync

TAKE = text("UPDATE stock SET pieces = pieces - 1")


def wsgi() -> Flask:
    coordinator = sync.Coordinator(os.environ["QUORATE_ENDPOINTS"])
    warehouse = coordinator.database("warehouse", os.environ["WAREHOUSE"], mode="xa")
    coordinator.start()  # With --preload, the workers inherit a running coordinator.
    app = Flask(__name__)
    app.wsgi_app = sync.TransactionMiddleware(app.wsgi_app, coordinator=coordinator)

    @app.post("/take")
    def take() -> str:
        with warehouse.session() as session:
            session.execute(TAKE)
        return "taken"

    return app


def asgi() -> FastAPI:
    coordinator = aio.Coordinator(os.environ["QUORATE_ENDPOINTS"])
    warehouse = coordinator.database("warehouse", os.environ["WAREHOUSE"], mode="xa")

    @asynccontextmanager
    async def lifespan(app: FastAPI):
        async with coordinator:
            yield

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(aio.TransactionMiddleware, coordinator=coordinator)

    @app.post("/take")
    async def take() -> str:
        async with warehouse.session() as session:
            await session.execute(TAKE)
        return "taken"

    return app
