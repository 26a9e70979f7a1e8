"""A FastAPI service whose transaction and session come from dependencies, and the scenarios that it must pass on every server.

`python -m tests.support.transactions.web_shop URL FOLDER` runs all scenarios under uvicorn, with whichever FastAPI is on the path.
"""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from itertools import product
from pathlib import Path
from typing import Annotated

import httpx
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request, __version__
from fastapi.responses import PlainTextResponse, StreamingResponse
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from quorate.transactions import Closed, Coordinator, NotJoined, Refused, RolledBack, TransactionMiddleware
from quorate.transactions.model.header import HEADER
from tests.support.waiting import PATIENCE_S, until

TIMEOUT_S = 10 * PATIENCE_S
"""No scenario may depend on a deadline."""
EXITS_BEFORE_RESPONSE = 106 <= int(__version__.split(".")[1]) <= 117
"""True if FastAPI itself ends a dependency's blocks, after which a session refuses statements as it does after any block."""
LATE_ERROR = Refused if EXITS_BEFORE_RESPONSE else Closed


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    code: Mapped[int]


class WebShop:
    """The service, and a caller that either joins it to its own transaction or leaves it to begin one."""

    def __init__(self, url: str, data: Path, mode: str) -> None:
        self.tx = Coordinator(data=data, service="shop")
        self.database = self.tx.database("shop", url, mode=mode)
        self.client: httpx.AsyncClient
        self.joins = False
        self.events: list[object] = []
        self.ids_at_response: list[int] = []
        """The committed orders at the moment when the latest response started."""
        self.request_count = 0
        """Requests that the application has not finished yet, including their background tasks."""

    async def reset(self) -> None:
        self.events.clear()
        async with self.database.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE IF NOT EXISTS orders (id int PRIMARY KEY, code int UNIQUE INITIALLY DEFERRED)"))
            await connection.execute(text("DELETE FROM orders"))

    async def ids(self) -> list[int]:
        async with self.database.engine.connect() as connection:
            return list(await connection.scalars(text("SELECT id FROM orders ORDER BY id")))

    async def post(self, path: str) -> tuple[bool, list[int]]:
        """Returns whether the caller saw success, and the orders once everything has finished."""
        is_success = False
        if self.joins:
            with suppress(RolledBack, NotJoined):
                async with self.tx.begin(timeout=TIMEOUT_S) as deal:
                    await self.client.post(path)  # The status is ignored: the vote alone must be right.
                is_success = True

            async def is_finished() -> bool:
                return await deal._life.log.show(deal.gid) is None

            await until(is_finished, "the service's branch is finished")
        else:
            is_success = (await self.client.post(path)).is_success
        await until(lambda: not self.request_count, "the application finishes the request")
        ids = await self.ids()
        assert self.joins or ids[:1] == self.ids_at_response[:1], "the response started before the commit"
        return is_success, ids

    def application(self, *, middleware: str = "none", has_join: bool = True) -> Callable[..., Awaitable[None]]:
        """`middleware`: whether an `@app.middleware("http")` is "inside" or "outside" TransactionMiddleware, or "none"."""
        app, tx, database = FastAPI(), self.tx, self.database

        async def open_session() -> AsyncIterator[AsyncSession]:
            async with tx.begin(timeout=TIMEOUT_S), database.session() as session:
                yield session
                await session.commit()  # Many applications have this line.

        SessionDependency = Annotated[AsyncSession, Depends(open_session)]  # noqa: N806

        async def insert(session: AsyncSession, id: int) -> None:
            await session.execute(text("INSERT INTO orders (id, code) VALUES (:id, :id)"), {"id": id})

        async def insert_late(session: AsyncSession) -> None:
            try:
                await insert(session, 3)
            except LATE_ERROR as error:
                self.events.append(str(error))

        @app.post("/order")
        async def order(session: SessionDependency, background: BackgroundTasks, then: str = "") -> None:
            await insert(session, 1)
            background.add_task(self.events.append, "background")
            if then == "raise":
                raise LookupError
            if then == "conflict":
                raise HTTPException(409)
            if then == "violate":  # The constraint is checked by PREPARE or COMMIT.
                await session.execute(text("INSERT INTO orders (id, code) VALUES (2, 1)"))
            if then in ("add", "add_duplicate"):  # Nothing flushes it before the block ends.
                session.add(Order(id=2 if then == "add" else 1, code=2))

        @app.post("/unavailable")
        async def unavailable(session: SessionDependency) -> PlainTextResponse:
            await insert(session, 1)
            return PlainTextResponse("try later", 503)

        @app.post("/background")
        async def with_background_task(session: SessionDependency, background: BackgroundTasks) -> None:
            async def follow_up() -> None:
                await insert_late(session)
                async with tx.begin(timeout=TIMEOUT_S), database.session() as own:
                    await insert(own, 2)

            await insert(session, 1)
            background.add_task(follow_up)

        @app.post("/stream")
        async def stream(session: SessionDependency) -> StreamingResponse:
            async def chunks() -> AsyncIterator[str]:
                yield "first"
                await insert_late(session)
                yield "second"

            await insert(session, 1)
            return StreamingResponse(chunks())

        @app.exception_handler(RolledBack)
        async def on_rollback(request: Request, error: RolledBack) -> PlainTextResponse:
            return PlainTextResponse("rolled back", 409)

        async def pass_on(request: Request, call_next):
            return await call_next(request)

        if middleware == "inside":
            app.middleware("http")(pass_on)
        if has_join:
            app.add_middleware(TransactionMiddleware, coordinator=tx)
        if middleware == "outside":
            app.middleware("http")(pass_on)

        async def observed(scope, receive, send) -> None:
            async def observe(message) -> None:
                if message["type"] == "http.response.start" and HEADER.lower().encode() not in dict(scope["headers"]):
                    self.ids_at_response = await self.ids()
                await send(message)
                if message["type"] == "http.response.body" and not message.get("more_body"):
                    is_complete.set_result(None)

            def on_ended(task: asyncio.Task) -> None:
                self.request_count -= 1
                serving.discard(task)
                task.exception()  # Starlette raises an error again after it has sent status 500.

            self.request_count += 1
            is_complete = asyncio.get_running_loop().create_future()
            task = asyncio.create_task(app(scope, receive, observe), context=Context())  # A server knows nothing of the caller,
            serving.add(task)
            task.add_done_callback(on_ended)
            await asyncio.wait([task, is_complete], return_when=asyncio.FIRST_COMPLETED)  # which does not wait for background tasks.
            if task.done():
                await task

        serving = set()
        return observed

    @asynccontextmanager
    async def in_process(self, app) -> AsyncIterator[None]:
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop", event_hooks=self.tx.httpx) as self.client:
            yield

    @asynccontextmanager
    async def under_uvicorn(self, app) -> AsyncIterator[None]:
        import uvicorn

        server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_level="critical", interface="asgi3"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(server.serve([listener]))
            address, limits = f"http://127.0.0.1:{listener.getsockname()[1]}", httpx.Limits(max_keepalive_connections=0)
            try:
                async with httpx.AsyncClient(
                    base_url=address, event_hooks=self.tx.httpx, timeout=PATIENCE_S, limits=limits, trust_env=False
                ) as self.client:
                    yield
            finally:
                server.should_exit = True
                await serving


async def check_scenarios(shop: WebShop) -> None:
    """The caller sees success exactly if the work is committed."""
    expectations = {
        "/order": [1],
        "/order?then=add": [1, 2],
        "/order?then=raise": [],
        "/order?then=conflict": [],
        "/order?then=violate": [],
        "/order?then=add_duplicate": [],
        "/background": [1, 2],
        "/stream": [1],
    }
    for path, ids in expectations.items():
        await shop.reset()
        result = await shop.post(path)
        assert (bool(ids), ids) == result, (path, result)
        if path in ("/background", "/stream"):
            [refusal] = shop.events
            assert EXITS_BEFORE_RESPONSE or "ended when the response started" in refusal, (path, refusal)
        elif not shop.joins:
            assert (["background"] if ids else []) == shop.events, (path, shop.events)


async def _check_under_uvicorn(url: str, folder: Path) -> None:
    for mode in "xa", "at", "local":
        shop = WebShop(url, folder, mode)
        async with shop.tx:
            for middleware, shop.joins in product(["none", "inside", "outside"], [False] if mode == "local" else [False, True]):
                print(__version__, mode, middleware, "joins" if shop.joins else "begins", flush=True)
                async with shop.under_uvicorn(shop.application(middleware=middleware)):
                    await check_scenarios(shop)


if __name__ == "__main__":
    asyncio.run(_check_under_uvicorn(sys.argv[1], Path(sys.argv[2])))
