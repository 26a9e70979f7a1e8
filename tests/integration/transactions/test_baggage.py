"""Trace baggage travels from every client hook through every middleware. The case for Django's middleware is in its own site."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import Context
from functools import partial

import aiohttp
import httpx
import pytest
from aiohttp import test_utils, web
from opentelemetry import baggage, context, propagate
from starlette.responses import JSONResponse

from quorate import Client
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, TransactionMiddleware
from tests.support.sync.bank import coordinator
from tests.support.tracing import Spans, recording
from tests.support.transactions.services import cluster

__all__ = ["cluster", "coordinator"]

SENT = {"tenant": "a,b;c"}


@contextmanager
def with_baggage() -> Iterator[Spans]:
    token = context.attach(baggage.set_baggage("tenant", SENT["tenant"]))
    try:
        with recording() as spans:
            yield spans
    finally:
        context.detach(token)


@asynccontextmanager
async def aiohttp_service(coordinator: Coordinator) -> AsyncIterator[str]:
    async def view(request: web.Request) -> web.Response:
        return web.json_response(dict(baggage.get_all()))

    application = web.Application(middlewares=[coordinator.aiohttp])
    application.router.add_get("/", view)
    async with test_utils.TestServer(application) as server:
        yield str(server.make_url("/"))


@pytest.mark.full
async def test_baggage_arrives_from_every_client(cluster: Client, coordinator: sync.Coordinator) -> None:
    def call_in_thread() -> list[object]:
        with coordinator.requests() as first, httpx.Client(event_hooks=coordinator.httpx) as second, coordinator.begin():
            return [each.get(url).json() for each in (first, second)]

    async with (
        Coordinator(cluster, service="shop") as caller,
        aiohttp_service(caller) as url,
        aiohttp.ClientSession(middlewares=[caller.aiohttp_client]) as session,
        httpx.AsyncClient(event_hooks=caller.httpx) as http,
    ):
        with with_baggage():
            async with caller.begin():
                assert SENT == await (await session.get(url)).json() == (await http.get(url)).json()
            assert [SENT, SENT] == await asyncio.to_thread(call_in_thread)


@pytest.mark.parametrize("is_filtered", [False, True])
async def test_an_asgi_service_gets_the_baggage_unless_its_instrumentation_removes_it(cluster: Client, is_filtered: bool) -> None:
    async def view(*call) -> None:
        await JSONResponse(dict(baggage.get_all()))(*call)

    async def serve(request: httpx.Request) -> httpx.Response:
        with spans.block("server", baggage.clear(propagate.extract(request.headers))) if is_filtered else nullcontext():
            return await httpx.ASGITransport(TransactionMiddleware(view, caller)).handle_async_request(request)

    transport = httpx.MockTransport(lambda request: asyncio.create_task(serve(request), context=Context()))
    async with Coordinator(cluster, service="shop") as caller, httpx.AsyncClient(transport=transport, event_hooks=caller.httpx) as http:
        with with_baggage() as spans:
            async with caller.begin():
                assert ({} if is_filtered else SENT) == (await http.get("http://warehouse.invalid/")).json()


def test_a_wsgi_service_gets_the_baggage_and_its_next_request_does_not(coordinator: sync.Coordinator) -> None:
    seen = []

    def view(environ, start_response) -> list[bytes]:
        seen.append(dict(baggage.get_all()))
        start_response("200 OK", [])
        return []

    serve = partial(Context().run, httpx.WSGITransport(sync.TransactionMiddleware(view, coordinator)).handle_request)
    with httpx.Client(transport=httpx.MockTransport(serve), event_hooks=coordinator.httpx) as http:
        for tracing in with_baggage, recording:
            with tracing(), coordinator.begin():
                http.get("http://warehouse.invalid/")

    assert [SENT, {}] == seen
