"""Guards in a real FastAPI application, and a ServiceClient in front of a real server that never answers."""

import asyncio
import gc
import socket
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Annotated

import aiohttp
import httpx
import pytest
import uvicorn
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse

from quorate import Balancer, Bulkhead, BulkheadFull, CircuitBreaker, Guard, ManualClock, ServiceClient, retry
from tests.support.waiting import PATIENCE_S, until


@asynccontextmanager
async def serving(app):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = uvicorn.Config(app, log_config=None, lifespan="off")
        config.load()
        server = await asyncio.get_running_loop().create_server(
            lambda: config.http_protocol_class(config=config, server_state=uvicorn.server.ServerState(), app_state={}), sock=listener
        )
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.close()


@pytest.fixture
def without_garbage_collection(monkeypatch):
    """Leaves only the collections that a bulkhead asks for, and does not ration those."""
    monkeypatch.setattr("quorate.primitives.streams._collect_at_ns", 0)
    monkeypatch.setattr("quorate.primitives.streams.COLLECTION_SHARE_MAX", 1)
    thresholds = gc.get_threshold()
    gc.set_threshold(0)
    gc.freeze()  # A collection then skips the objects of the test runner.
    yield
    gc.unfreeze()
    gc.set_threshold(*thresholds)


def streams_under(bulkhead, breaker):
    guard = Guard("x", timeout=PATIENCE_S, breaker=breaker, concurrency=bulkhead)
    part = b"x" * 100_000

    async def async_block(count):
        async with guard:
            for _ in range(count):
                await asyncio.sleep(0)
                yield part

    def sync_block(count):
        with breaker, bulkhead:
            for _ in range(count):
                yield part

    @guard
    async def async_decorated(count):
        for _ in range(count):
            await asyncio.sleep(0)
            yield part

    @breaker
    @bulkhead
    def sync_decorated(count):
        for _ in range(count):
            yield part

    return {each.__name__: each for each in (async_block, sync_block, async_decorated, sync_decorated)}


@pytest.mark.parametrize("kind", streams_under(Bulkhead(concurrency=1), CircuitBreaker()))
async def test_a_streaming_response_frees_its_slot_when_it_ends_and_when_its_client_disconnects(kind, without_garbage_collection):
    app, bulkhead, breaker = FastAPI(), Bulkhead("x", concurrency=1, queue=0), CircuitBreaker("x")
    stream = streams_under(bulkhead, breaker)[kind]

    @app.get("/")
    async def route(count: int):
        return StreamingResponse(stream(count))

    async def has_free_slot():
        with suppress(BulkheadFull):
            async with bulkhead:
                return True

    async with serving(app) as url, aiohttp.ClientSession() as http:
        for _ in range(2):
            async with http.get(url, params={"count": 3}) as response:
                assert 300_000 == len(await response.read())
            async with http.get(url, params={"count": 10**9}) as response:
                await response.content.readany()
                assert "1 of 1 calls" in repr(bulkhead)
                response.close()
            await until(has_free_slot)

    assert "closed, 0 of" in repr(breaker)


async def test_routes_and_dependencies_with_yield_keep_their_signatures():
    app, bulkhead = FastAPI(), Bulkhead("x", concurrency=9)

    @retry
    @bulkhead
    def connection(database: str):
        yield database

    @Guard("x", timeout=PATIENCE_S, attempts=2, concurrency=bulkhead)
    async def session(name: Annotated[str, Depends(connection)]):
        yield name.upper()

    @app.get("/async/{number}")
    @bulkhead
    async def async_route(number: int, name: Annotated[str, Depends(session)]):
        return [number, name, "3 of 9 calls" in repr(bulkhead)]

    @app.get("/sync/{number}")
    @bulkhead
    def sync_route(number: int, name: Annotated[str, Depends(session)]):
        return [number, name, "3 of 9 calls" in repr(bulkhead)]

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as http:
        for path in ("/async/7", "/sync/7"):
            assert [7, "SHOP", True] == (await http.get(path, params={"database": "shop"})).json()
            assert "0 of 9 calls" in repr(bulkhead)


@asynccontextmanager
async def silent_server(on_request):
    async def serve(reader, writer):
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            on_request()
            await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("setting", ["timeout", "attempt_timeout"])
@pytest.mark.parametrize("library", ["httpx", "aiohttp"])
async def test_an_instance_that_accepts_requests_and_never_answers_fails(library, setting):
    clock, breaker = ManualClock(), CircuitBreaker("x")
    balancer = Balancer(eject_after=1, ejected_share=1, clock=clock, rng=Random(1))
    async with silent_server(lambda: clock.advance(1)) as address:
        service = ServiceClient("x", on=[address], attempts=1, balancer=balancer, breaker=lambda _: breaker, clock=clock, **{setting: 1})
        http = httpx.AsyncClient(transport=service.httpx()) if library == "httpx" else aiohttp.ClientSession(connector=service.aiohttp())
        async with http:
            with pytest.raises(TimeoutError, match="timed out after 1 s"):
                await http.get("http://x/")

    assert "1 of 1 calls failed" in repr(breaker)
    assert "0 of 1 instances available" in repr(balancer)
    assert " 0 calls in flight" in repr(balancer)


async def test_a_timeout_of_aiohttp_itself_is_a_failure_too():
    breaker = CircuitBreaker("x")
    async with silent_server(lambda: None) as address:
        service = ServiceClient("x", on=[address], breaker=lambda _: breaker, rng=Random(1))
        async with aiohttp.ClientSession(connector=service.aiohttp(), timeout=aiohttp.ClientTimeout(sock_read=0.01)) as http:
            with pytest.raises(TimeoutError):
                await http.get("http://x/")

    assert "1 of 1 calls failed" in repr(breaker)
