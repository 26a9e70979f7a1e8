"""A request that fails halfway commits nothing, whichever framework has turned its exception into a response."""

import asyncio
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product

import flask
import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import PlainTextResponse, RedirectResponse

from quorate import BadRequest, QuorateError
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Outcome, TransactionMiddleware, WriteOutsideAction

EXCEPTIONS = ["http-error", "handled", "redirected", "unhandled"]


class HandledError(Exception):
    pass


class RedirectedError(Exception):
    pass


def end(ending, http_error):
    errors = {"http-error": http_error, "handled": HandledError, "redirected": RedirectedError, "unhandled": LookupError}
    if ending in errors:
        raise errors[ending]()
    return 409 if ending == "returned" else 200


def declare_debit(coordinator, debits):
    @coordinator.action
    def debit(id):
        debits.add(id)

    @debit.cancel
    def refund(id):
        debits.discard(id)

    return debit


@pytest.fixture
async def bank(tmp_path):
    coordinator, debits = Coordinator(data=tmp_path, service="bank"), set()
    debit = declare_debit(coordinator, debits)
    async with coordinator:
        yield coordinator, debit, debits


def fastapi_application(coordinator, debit, holder, is_relayed, is_wrapped):
    app = FastAPI()

    async def dependency():
        async with coordinator.begin():
            yield

    async def dispatch(request, call_next):
        async with coordinator.begin():
            return await call_next(request)

    def middleware(app):
        async def call(*arguments):
            async with coordinator.begin():
                await app(*arguments)

        return call

    @app.get("/{ending}", dependencies=[Depends(dependency)] * (holder in ("dependency", "joined dependency")))
    async def transfer(ending: str):
        await debit(ending)
        return PlainTextResponse("", end(ending, partial(HTTPException, 404)))

    app.add_exception_handler(HandledError, lambda *_: PlainTextResponse("", 422))
    app.add_exception_handler(RedirectedError, lambda *_: RedirectResponse("/login"))
    if is_relayed:
        app.middleware("http")(lambda request, call_next: call_next(request))
    if holder == "dispatch":
        app.middleware("http")(dispatch)
    if holder == "middleware":
        app.add_middleware(middleware)
    if is_wrapped:
        return TransactionMiddleware(app, coordinator)
    app.add_middleware(TransactionMiddleware, coordinator=coordinator)
    return app


@pytest.mark.full(keep=2)
@pytest.mark.parametrize(
    ("holder", "is_relayed", "is_wrapped"),
    list(product(["dependency", "dispatch", "middleware", "joined", "joined dependency"], [False, True], [False, True])),
)
async def test_fastapi_commits_exactly_if_the_endpoint_returns(bank, holder, is_relayed, is_wrapped):
    coordinator, debit, debits = bank
    transport = httpx.ASGITransport(fastapi_application(coordinator, debit, holder, is_relayed, is_wrapped), raise_app_exceptions=False)
    statuses = []
    async with httpx.AsyncClient(transport=transport, base_url="http://bank", event_hooks=coordinator.httpx) as client:
        for ending in [*EXCEPTIONS, "returned", "done"]:
            if holder.startswith("joined"):
                with suppress(QuorateError):
                    async with coordinator.begin():
                        await client.get(f"/{ending}")
            else:
                statuses.append((await client.get(f"/{ending}")).status_code)

    assert {"returned", "done"} == debits
    assert statuses in ([], [404, 422, 307, 500, 409, 200])


async def test_an_error_status_of_an_unknown_asgi_framework_rolls_back(bank):
    coordinator, debit, debits = bank

    async def application(scope, receive, send):
        async with coordinator.begin():
            await debit(scope["path"])
            await PlainTextResponse("", int(scope["path"][1:]))(scope, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(TransactionMiddleware(application, coordinator))) as client:
        assert [404, 303] == [(await client.get(f"http://bank/{status}")).status_code for status in (404, 303)]

    assert {"/303"} == debits


async def test_aiohttp_votes_no_if_the_handler_raises_an_error_after_a_write(bank):
    coordinator, debit, debits = bank

    async def transfer(request):
        if "read" not in request.query:
            await debit(request.match_info["ending"])
        return web.Response(status=end(request.match_info["ending"], web.HTTPNotFound))

    app, outcomes = web.Application(middlewares=[coordinator.aiohttp]), []
    app.router.add_get("/{ending}", transfer)
    async with TestServer(app) as server, httpx.AsyncClient(event_hooks=coordinator.httpx, trust_env=False, verify=False) as client:
        for path in "/http-error", "/returned", "/http-error?read":
            with suppress(QuorateError):
                async with coordinator.begin() as tx:
                    await client.get(str(server.make_url(path)))
            outcomes.append(tx.outcome)

    assert ({"returned"}, [Outcome.ROLLED_BACK, Outcome.COMMITTED, Outcome.COMMITTED]) == (debits, outcomes)


@pytest.mark.full(keep=2)
@pytest.mark.parametrize("holder", ["hooks", "hooks without the middleware", "view", "outer middleware", "joined"])
def test_flask_never_commits_a_request_that_has_failed(tmp_path, holder):
    coordinator, debits, app = sync.Coordinator(data=tmp_path, service="bank"), set(), flask.Flask(__name__)
    debit = declare_debit(coordinator, debits)
    app.logger.disabled = True
    app.register_error_handler(HandledError, lambda _: ("", 422))

    @app.get("/<ending>")
    def transfer(ending):
        with coordinator.begin() if holder == "view" else ExitStack():
            debit(ending)
            return "", end(ending, partial(flask.abort, 404))

    def begin():
        flask.g.blocks = ExitStack()
        flask.g.blocks.enter_context(coordinator.begin())

    if holder.startswith("hooks"):
        app.before_request(begin)
        app.teardown_request(lambda error: flask.g.blocks.__exit__(error and type(error), error, None))
    if holder != "hooks without the middleware":
        app.wsgi_app = sync.TransactionMiddleware(app.wsgi_app, coordinator=coordinator)
    hooks = coordinator.httpx if holder == "joined" else {}
    with coordinator, httpx.Client(transport=httpx.WSGITransport(app), event_hooks=hooks) as client:
        for ending in "http-error", "handled", "unhandled", "done":
            with suppress(QuorateError), coordinator.begin() if holder in ("outer middleware", "joined") else ExitStack():
                client.get(f"http://bank/{ending}")

    assert (set() if holder.startswith("hooks") else {"done"}) == debits


async def test_a_synchronous_transaction_that_would_miss_the_work_of_its_request_is_refused(bank, tmp_path):
    coordinator, _, _ = bank
    other, app = sync.Coordinator(data=tmp_path / "other", service="bank"), FastAPI()
    app.add_middleware(TransactionMiddleware, coordinator=coordinator)

    def dependency():
        with other.begin():
            yield

    @app.get("/dependency", dependencies=[Depends(dependency)])
    def with_dependency(): ...

    @app.get("/own")
    def with_own_block():
        with other.begin():
            pass

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank", event_hooks=coordinator.httpx) as client:
        try:
            assert 200 == (await client.get("/own")).status_code
            with pytest.raises(BadRequest, match="begin the transaction in the endpoint"):
                await client.get("/dependency")
            with pytest.raises(WriteOutsideAction, match="another Coordinator"):
                async with coordinator.begin():
                    await client.get("/own")
        finally:
            await asyncio.to_thread(other.close)
