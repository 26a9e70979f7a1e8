"""Transactions that reach over HTTP into other services, with httpx and aiohttp, Starlette and aiohttp's server. One coordinator, embedded;
the services run in this process, on ports of loopback."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from contextvars import copy_context
from pathlib import Path

import httpx
import pytest
from aiohttp import ClientSession, TCPConnector, web
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from quorate.cluster.embedded import embedded
from quorate.errors import QuorateError
from quorate.transactions import Closed, Coordinator, NotJoined, Outcome, RolledBack, TransactionMiddleware
from quorate.transactions.application.core.calls import record_vote, request_header
from quorate.transactions.application.core.current import current
from quorate.transactions.model.header import HEADER
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server
from tests.support.waiting import PATIENCE_S, until


class World:
    """A shop that calls a stock service, each with its own Coordinator and database."""

    def __init__(self) -> None:
        self.shop_server, self.stock_server = Server({"a": 10}), Server({"a": 10})
        self.shop_tx: Coordinator
        self.stock_tx: Coordinator
        self.shop, self.stock = MemoryDatabase("shop", self.shop_server), MemoryDatabase("stock", self.stock_server)

    async def add(self, tx: Coordinator, database: MemoryDatabase, amount: int) -> None:
        async with tx._current().join().work_on(database) as work:
            assert isinstance(work, MemoryWork)
            left = await work.read("a") + amount
            if left < 0:
                raise ValueError("not enough")
            await work.write("a", left)

    async def take(self, amount: int) -> None:
        await self.add(self.stock_tx, self.stock, -amount)

    async def stock_has_decided(self) -> None:
        await until(lambda: not self.stock_server.prepared_branches, "the stock's branch is finished")

    def values(self) -> list[int]:
        return [self.shop_server.values["a"], self.stock_server.values["a"]]

    def starlette(self) -> Starlette:
        async def take(request: Request) -> PlainTextResponse:
            try:
                await self.take(int(request.path_params["amount"]))
            except ValueError as error:
                return PlainTextResponse(f"sorry: {error}")  # as an application's error handler may do
            return PlainTextResponse("taken")

        routes = [Route("/take/{amount}", take, methods=["POST"])]
        return Starlette(routes=routes, middleware=[Middleware(TransactionMiddleware, coordinator=self.stock_tx)])


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World()
    async with AsyncExitStack() as running:
        client = await running.enter_async_context(embedded(tmp_path))
        world.shop_tx, world.stock_tx = Coordinator(client, service="shop"), Coordinator(client, service="shop")
        world.shop_tx._participants.add_resource(world.shop)
        world.stock_tx._participants.add_resource(world.stock)
        await running.enter_async_context(world.shop_tx)
        await running.enter_async_context(world.stock_tx)
        yield world


@asynccontextmanager
async def caller(world: World) -> AsyncIterator[Callable[[str], Awaitable[httpx.Response]]]:
    """httpx, as the shop uses it, in front of the stock's application."""
    transport = httpx.ASGITransport(app=world.starlette())
    async with httpx.AsyncClient(transport=transport, base_url="http://stock", event_hooks=dict(world.shop_tx.httpx)) as client:
        yield client.post


async def test_the_work_of_a_called_service_commits_with_the_caller(world: World) -> None:
    async with caller(world) as post:
        async with world.shop_tx.begin() as deal:
            await world.add(world.shop_tx, world.shop, 3)
            answer = await post("/take/3")
        await world.stock_has_decided()

    assert "taken" == answer.text
    assert Outcome.COMMITTED == deal.outcome
    assert [13, 7] == world.values()


async def test_the_work_of_a_called_service_is_rolled_back_if_the_caller_fails_later(world: World) -> None:
    async with caller(world) as post:
        with pytest.raises(LookupError):
            async with world.shop_tx.begin():
                await post("/take/3")
                raise LookupError
        await world.stock_has_decided()

    assert [10, 10] == world.values()


async def test_a_failure_that_the_service_reports_as_success_rolls_back_the_transaction(world: World) -> None:
    async with caller(world) as post:
        with pytest.raises(RolledBack, match="stock"):
            async with world.shop_tx.begin():
                await world.add(world.shop_tx, world.shop, 3)
                assert "sorry: not enough" == (await post("/take/99")).text

    assert [10, 10] == world.values()


async def test_a_service_without_the_middleware_is_detected(world: World) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=_echo), event_hooks=dict(world.shop_tx.httpx)) as client:
        with pytest.raises(NotJoined, match="http://echo responded with status 200 and did not join"):
            async with world.shop_tx.begin():
                await world.add(world.shop_tx, world.shop, 3)
                await client.get("http://echo/")

    assert [10, 10] == world.values()


async def test_a_service_that_fails_before_it_answers_is_reported_distinctly(world: World) -> None:
    async def fail(request: Request) -> PlainTextResponse:
        raise LookupError

    app = Starlette(routes=[Route("/", fail)], middleware=[Middleware(TransactionMiddleware, coordinator=world.stock_tx)])
    transport = httpx.ASGITransport(app=app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, event_hooks=dict(world.shop_tx.httpx)) as client:
        with pytest.raises(
            NotJoined, match=r"http://stock responded with status 500 .* failed, or it does not use the transaction middleware"
        ):
            async with world.shop_tx.begin():
                await client.get("http://stock/")


async def test_a_malformed_response_header_means_that_the_service_did_not_join(world: World) -> None:
    with pytest.raises(RolledBack, match="did not join"):
        async with world.shop_tx.begin() as deal:
            await world.add(world.shop_tx, world.shop, 3)
            with suppress(QuorateError):  # as an application may do
                record_vote(deal._host, "joined", "http://echo", 200)

    assert [10, 10] == world.values()


async def test_a_request_that_is_left_by_closing_its_generator_leaves_nothing_open(world: World) -> None:
    async def handle(header: str) -> AsyncIterator[None]:
        async with world.stock_tx.join(header):
            await world.take(3)
            yield

    async with world.shop_tx.begin(timeout=10 * PATIENCE_S) as deal:  # The rollback must not wait for the deadline.
        await deal._registrar.announce()
        handling = handle(request_header(deal._host))
        await anext(handling)
        await handling.aclose()
        await until(lambda: not world.stock_server.locks, "its branch is rolled back")
        await world.add(world.shop_tx, world.shop, 3)  # the caller's transaction is the current one again

    assert [13, 10] == world.values()


async def test_outside_of_a_transaction_requests_are_unchanged(world: World) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=_echo), event_hooks=dict(world.shop_tx.httpx)) as client:
        assert "no header" == (await client.get("http://echo/")).text


@pytest.mark.parametrize("commit", [pytest.param(True, marks=pytest.mark.full), False])
async def test_a_handler_runs_outside_the_transaction_that_it_finishes(tmp_path: Path, commit: bool) -> None:
    tx, seen = Coordinator(data=tmp_path, service="shop"), []

    @tx.action
    async def book() -> None: ...

    @book.confirm
    @book.cancel
    async def finish() -> None:
        seen.extend([current.get(), (await client.get("http://echo/")).text])
        async with tx.begin() as own:
            pass
        seen.append(own.outcome)

    async with tx, httpx.AsyncClient(transport=httpx.ASGITransport(app=_echo), event_hooks=tx.httpx) as client:
        with suppress(LookupError):
            async with tx.begin():
                await book()
                if not commit:
                    raise LookupError

        assert [None, "no header", Outcome.COMMITTED] == seen


@pytest.mark.full
async def test_a_task_that_outlives_the_block_can_call_services_only_after_a_commit(world: World) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=_echo), event_hooks=world.shop_tx.httpx) as client:
        async with world.shop_tx.begin():
            after_commit = copy_context()
        with suppress(LookupError):
            async with world.shop_tx.begin():
                after_rollback = copy_context()
                raise LookupError

        assert "no header" == (await asyncio.create_task(client.get("http://echo/"), context=after_commit)).text
        with pytest.raises(Closed):
            await asyncio.create_task(client.get("http://echo/"), context=after_rollback)


async def _echo(scope: dict[str, object], receive: object, send: Callable[[dict[str, object]], Awaitable[None]]) -> None:
    headers = scope["headers"]
    assert isinstance(headers, list)
    found = [value for name, value in headers if name == HEADER.lower().encode()]
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": found[0] if found else b"no header"})


async def test_an_invalid_transaction_header_is_refused_with_a_message(world: World) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=world.starlette()), base_url="http://stock") as client:
        answer = await client.post("/take/1", headers={HEADER: "x'; DROP TABLE"})

    assert (400, True) == (answer.status_code, "32 hexadecimal digits" in answer.text)


@asynccontextmanager
async def served(app: web.Application) -> AsyncIterator[str]:
    """Serves the application and provides its address."""
    runner = web.AppRunner(app)
    await runner.setup()
    await (site := web.TCPSite(runner, "127.0.0.1", 0)).start()
    assert site._server is not None
    try:
        yield f"http://127.0.0.1:{site._server.sockets[0].getsockname()[1]}"
    finally:
        await runner.cleanup()


async def test_aiohttp_works_as_client_and_server(world: World) -> None:
    async def take(request: web.Request) -> web.Response:
        await world.take(int(request.match_info["amount"]))
        return web.Response(text="taken")

    app = web.Application(middlewares=[world.stock_tx.aiohttp])
    app.router.add_post("/take/{amount}", take)
    async with served(app) as address, ClientSession(middlewares=(world.shop_tx.aiohttp_client,)) as session:
        async with world.shop_tx.begin() as deal:
            await world.add(world.shop_tx, world.shop, 1)
            async with session.post(f"{address}/take/1") as answer:
                assert "taken" == await answer.text()
        await world.stock_has_decided()

    assert Outcome.COMMITTED == deal.outcome
    assert [11, 9] == world.values()


async def test_the_connection_to_a_service_that_did_not_join_is_released(world: World) -> None:
    async def respond_at_length(request: web.Request) -> web.Response:
        return web.Response(body=bytes(10_000_000))

    app = web.Application()
    app.router.add_get("/", respond_at_length)
    session = ClientSession(connector=TCPConnector(limit=1), middlewares=(world.shop_tx.aiohttp_client,))
    async with served(app) as address, session:
        with pytest.raises(NotJoined, match="responded with status 200") as refusal:
            async with world.shop_tx.begin():
                await session.get(address)
        async with asyncio.timeout(PATIENCE_S), session.get(address) as answer:
            status = answer.status

    assert (200, True) == (status, refusal.value.definite)


@pytest.mark.parametrize("prepares", [False, True])
async def test_an_aiohttp_handler_may_stream_after_the_vote_but_not_before(world: World, prepares: bool, caplog) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"taken"

    async def take(request: web.Request) -> web.StreamResponse:
        await world.take(1)
        if not prepares:
            return web.Response(body=chunks())
        response = web.StreamResponse()
        await response.prepare(request)
        return response

    app = web.Application(middlewares=[world.stock_tx.aiohttp])
    app.router.add_post("/", take)
    async with served(app) as address, ClientSession(middlewares=(world.shop_tx.aiohttp_client,)) as session:
        with pytest.raises(NotJoined) if prepares else nullcontext():
            async with world.shop_tx.begin(), session.post(address) as answer:
                assert "taken" == await answer.text()
        await until(lambda: not world.stock_server.locks, "the stock's branch is finished")
        explanation = "sent its response headers before the service could vote"
        await until(lambda: prepares == (explanation in caplog.text), "the service explains its refusal")

    assert [10, 10 if prepares else 9] == world.values()


@pytest.mark.parametrize("has_worked", [True, False])
@pytest.mark.parametrize("path", ["asgi", "returned", "raised"])
async def test_the_work_of_a_request_with_status_5xx_is_not_committed(world: World, path: str, has_worked: bool) -> None:
    async def fail(request: Request | web.Request) -> PlainTextResponse | web.Response:
        if has_worked:
            await world.take(1)
        if path == "raised":
            raise web.HTTPServiceUnavailable
        return PlainTextResponse("", 503) if path == "asgi" else web.Response(status=503)

    app = web.Application(middlewares=[world.stock_tx.aiohttp])
    app.router.add_get("/", fail)
    asgi = httpx.ASGITransport(TransactionMiddleware(Starlette(routes=[Route("/", fail)]), world.stock_tx))
    client = httpx.AsyncClient(transport=asgi if path == "asgi" else None, event_hooks=dict(world.shop_tx.httpx), trust_env=False)
    async with served(app) as address, client:
        with pytest.raises(RolledBack, match="voted no") if has_worked else nullcontext():
            async with world.shop_tx.begin():
                await client.get(address)

    assert [10, 10] == world.values()


async def test_a_request_that_is_sent_again_after_its_transaction_is_an_ordinary_one(world: World) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=_echo), event_hooks=dict(world.shop_tx.httpx)) as client:
        request = client.build_request("GET", "http://echo/")
        with pytest.raises(NotJoined):
            async with world.shop_tx.begin():
                await client.send(request)

        assert "no header" == (await client.send(request)).text
        assert "mine" == (await client.get("http://echo/", headers={HEADER: "mine"})).text


async def test_a_request_whose_work_misses_the_commit_raises_closed(world: World) -> None:
    has_worked, has_committed = asyncio.Event(), asyncio.Event()

    async def take(request: Request) -> PlainTextResponse:
        await world.take(1)
        has_worked.set()
        await has_committed.wait()
        return PlainTextResponse("taken")

    transport = httpx.ASGITransport(TransactionMiddleware(Starlette(routes=[Route("/", take)]), world.stock_tx))
    async with httpx.AsyncClient(transport=transport, event_hooks=dict(world.shop_tx.httpx)) as client:
        async with world.shop_tx.begin():
            late = asyncio.create_task(client.get("http://stock/"))
            await has_worked.wait()
        has_committed.set()
        with pytest.raises(Closed, match="voted no"):
            await late

    assert [10, 10] == world.values()
