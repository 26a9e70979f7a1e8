"""Sessions and transactions that FastAPI's dependencies or an ASGI middleware hold: the response follows the outcome."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

import httpx
import pytest
from fastapi import Depends, FastAPI
from fastapi.responses import PlainTextResponse, StreamingResponse
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.routing import Route

from quorate import BadRequest
from quorate.transactions import Closed, TransactionMiddleware
from tests.support.databases import Server, postgresql
from tests.support.transactions.web_shop import TIMEOUT_S, Order, WebShop, check_scenarios
from tests.support.waiting import PATIENCE_S

__all__ = ["postgresql"]

INSERT = text("INSERT INTO orders (id, code) VALUES (1, 1)")
INSERT_ANOTHER = text("INSERT INTO orders (id, code) VALUES (2, 2)")


@pytest.fixture
async def shop(postgresql: Server, tmp_path: Path, mode: str) -> AsyncIterator[WebShop]:
    shop = WebShop(postgresql.url(await postgresql.new_database(), postgresql.drivers[0]), tmp_path, mode)
    async with shop.tx:
        await shop.reset()
        yield shop


@pytest.mark.parametrize(
    ("mode", "middleware", "joins"),
    [
        pytest.param("xa", "none", False, marks=pytest.mark.full),
        ("at", "inside", False),
        pytest.param("local", "outside", False, marks=pytest.mark.full),
        pytest.param("xa", "inside", True, marks=pytest.mark.full),
        pytest.param("at", "none", True, marks=pytest.mark.full),
    ],
)
async def test_the_caller_sees_success_exactly_if_the_work_is_committed(shop: WebShop, middleware: str, joins: bool) -> None:
    shop.joins = joins
    async with shop.in_process(shop.application(middleware=middleware)):
        await check_scenarios(shop)


@pytest.mark.full
@pytest.mark.parametrize(("mode", "middleware"), [("xa", "inside"), pytest.param("at", "none", marks=pytest.mark.full)])
async def test_a_joined_service_votes_while_a_dependency_holds_its_session_and_votes_no_with_a_5xx(shop: WebShop, middleware: str) -> None:
    shop.joins = True
    async with shop.in_process(shop.application(middleware=middleware)):
        assert (False, []) == await shop.post("/unavailable")
        assert (True, [1, 2]) == await shop.post("/order?then=add")


@pytest.mark.parametrize("mode", ["xa"])
async def test_without_the_middleware_only_a_dependency_that_would_end_after_the_response_is_refused(shop: WebShop) -> None:
    app = FastAPI()

    async def open_session() -> AsyncIterator[AsyncSession]:
        async with shop.tx.begin(timeout=TIMEOUT_S), shop.database.session() as session:
            yield session

    @app.post("/late")
    async def late(session: Annotated[AsyncSession, Depends(open_session)]) -> None:
        await session.execute(INSERT)

    @app.post("/in-time")
    async def in_time(session: Annotated[AsyncSession, Depends(open_session, scope="function")]) -> None:
        await session.execute(INSERT_ANOTHER)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        with pytest.raises(BadRequest, match=r"app.add_middleware\(TransactionMiddleware, coordinator=coordinator\)"):
            await client.post("/late")
        await client.post("/in-time")

    assert [2] == await shop.ids()


@pytest.mark.full
@pytest.mark.parametrize("mode", ["at"])
async def test_a_starlette_middleware_may_hold_the_transaction(shop: WebShop) -> None:
    def transactional(app):
        async def call(scope, recv, send) -> None:
            async with shop.tx.begin(timeout=TIMEOUT_S), shop.database.session() as scope["db"]:
                await app(scope, recv, send)

        return call

    async def order(request) -> PlainTextResponse:
        for id, code in enumerate([1, int(request.query_params["code"])]):
            await request.scope["db"].execute(text("INSERT INTO orders (id, code) VALUES (:id, :code)"), {"id": id, "code": code})
        return PlainTextResponse("ordered")

    passing_on = Middleware(BaseHTTPMiddleware, dispatch=lambda request, call_next: call_next(request))
    middleware = [Middleware(TransactionMiddleware, coordinator=shop.tx), passing_on, Middleware(transactional)]
    async with shop.in_process(Starlette(routes=[Route("/", order)], middleware=middleware)):
        assert (500, []) == ((await shop.client.get("/?code=1")).status_code, await shop.ids())
        assert (200, [0, 1]) == ((await shop.client.get("/?code=2")).status_code, await shop.ids())


@pytest.mark.full
@pytest.mark.parametrize("mode", ["at", "xa"])
async def test_a_relayed_body_cannot_add_a_statement_to_a_transaction_that_is_still_open(shop: WebShop) -> None:
    app, has_tried = FastAPI(), asyncio.Event()

    async def open_session() -> AsyncIterator[AsyncSession]:
        async with shop.database.session() as session:
            yield session

    @app.get("/")
    async def stream(session: Annotated[AsyncSession, Depends(open_session)]) -> StreamingResponse:
        async def chunks() -> AsyncIterator[str]:
            with pytest.raises(Closed):
                await session.execute(INSERT_ANOTHER)
            has_tried.set()
            yield "refused"

        await session.execute(INSERT)
        return StreamingResponse(chunks())

    @app.middleware("http")
    async def transactional(request, call_next):
        async with shop.tx.begin(timeout=TIMEOUT_S):
            response = await call_next(request)
            await has_tried.wait()
            async with shop.database.session() as session:
                session.add(Order(id=3, code=3))
        return response

    app.add_middleware(TransactionMiddleware, coordinator=shop.tx)
    async with shop.in_process(app):
        assert (200, [1, 3]) == ((await shop.client.get("/")).status_code, await shop.ids())


@pytest.mark.full
@pytest.mark.parametrize("mode", ["xa"])
@pytest.mark.parametrize("place", ["task", "stream"])
async def test_the_response_does_not_cut_short_a_block_that_ends_by_itself(shop: WebShop, place: str) -> None:
    app, halfway, responded, tasks = FastAPI(), asyncio.Event(), asyncio.Event(), []

    async def work() -> AsyncIterator[str]:
        async with shop.tx.begin(timeout=TIMEOUT_S), shop.database.session() as session:
            await session.execute(INSERT)
            halfway.set()
            await responded.wait()
            await session.execute(INSERT_ANOTHER)
        yield "done"

    @app.get("/")
    async def start():
        if place == "stream":
            return StreamingResponse(work())
        tasks.append(asyncio.ensure_future(anext(work())))
        return None

    @app.middleware("http")
    async def delay(request, call_next):
        response = await call_next(request)
        await halfway.wait()
        return response

    async def server(scope, receive, send) -> None:
        async def observe(message) -> None:
            responded.set()
            await send(message)

        scope["asgi"]["spec_version"] = "2.4"  # From this version on, Starlette streams in the task of the request.
        await TransactionMiddleware(app, shop.tx)(scope, receive, observe)

    async with shop.in_process(server):
        await shop.client.get("/")
        await asyncio.gather(*tasks)

    assert [1, 2] == await shop.ids()


@pytest.mark.parametrize(("mode", "has_join"), [pytest.param("xa", True, marks=pytest.mark.full), ("at", True), ("at", False)])
async def test_an_http_middleware_may_begin_the_transaction_whose_session_a_dependency_holds(shop: WebShop, has_join: bool) -> None:
    app = FastAPI()

    async def open_session() -> AsyncIterator[AsyncSession]:
        async with shop.database.session() as session:
            yield session

    @app.get("/{code}")
    async def order(code: int, session: Annotated[AsyncSession, Depends(open_session)]) -> None:
        await session.execute(INSERT)
        session.add(Order(id=2, code=code))

    @app.middleware("http")
    async def transactional(request, call_next):
        async with shop.tx.begin(timeout=TIMEOUT_S):
            return await call_next(request)

    if has_join:
        app.add_middleware(TransactionMiddleware, coordinator=shop.tx)
    async with shop.in_process(app), asyncio.timeout(PATIENCE_S):
        assert (500, []) == ((await shop.client.get("/1")).status_code, await shop.ids())
        assert ((200, [1, 2]) if has_join else (500, [])) == ((await shop.client.get("/2")).status_code, await shop.ids())
