"""Limits and discovery that are declared at import time work in each event loop that an application runs in."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from quorate import DistributedRateLimiter, InMemoryBackend, ManualClock, RateLimitMiddleware, Registration, ServiceClient, connect, sync
from tests.support.cluster.node.single_node import alone, running
from tests.support.forks import in_child
from tests.support.waiting import PATIENCE_S, until

MODES = ("local", "owner", "quota", "strict")


class KeepAlive(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def billing_address() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), KeepAlive) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def declare(endpoint: str, billing_address: str) -> FastAPI:
    """What an application's module does when it is imported."""
    client = connect(endpoint, timeout=PATIENCE_S)
    limiters = {mode: DistributedRateLimiter(mode, rate="6/h", on=client, mode=mode, timeout=PATIENCE_S, fallback=False) for mode in MODES}
    registration = Registration("billing", address=billing_address, on=client)
    billing = ServiceClient("billing", on=client, rate="1000/s", concurrency=2)
    http = httpx.AsyncClient(transport=billing.httpx())

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with client, registration:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/take/{mode}")
    async def take(mode: str) -> int:
        return sum(decision.allowed for decision in await asyncio.gather(*(limiters[mode].take() for _ in range(4))))

    @app.get("/call")
    async def call() -> int:
        async with Registration("billing", address="never-called:80", on=client):
            await until(lambda: count_is(2))
        await until(lambda: count_is(1))
        return (await http.post("http://billing/")).status_code

    async def count_is(count: int) -> bool:
        return count == len(await billing.instances())

    return app


@pytest.mark.full
async def test_an_application_runs_twice_under_a_test_client(tmp_path: Path, billing_address: str) -> None:
    def run_twice() -> list[list[int]]:
        app, answers = declare(config.client.listen, billing_address), []
        for _ in range(2):
            with TestClient(app) as browser:
                answers.append([browser.get(path).json() for path in ("/call", *(f"/take/{mode}" for mode in MODES))])
        return answers

    async with running(config := alone(tmp_path)):
        assert [[204, 4, 4, 4, 4], [204, 2, 2, 2, 2]] == await asyncio.to_thread(run_twice)


def test_uses_in_memory_expire_after_their_event_loop_has_ended() -> None:
    clock = ManualClock()
    limiter = DistributedRateLimiter("api", rate="1/min", on=InMemoryBackend(clock=clock), mode="strict")

    assert [True, False] == [asyncio.run(limiter.take()).allowed for _ in range(2)]
    clock.advance(61)
    assert asyncio.run(limiter.take()).allowed


@pytest.mark.full
async def test_workers_forked_after_the_import_count_as_separate_processes(tmp_path: Path) -> None:
    def run_worker() -> int:
        asyncio.run(limiter.take())  # the worker never closes its client, so it stays a member
        return limiter._share.parts

    async with running(config := alone(tmp_path)):
        limiter = DistributedRateLimiter("api", rate="6/h", on=connect(config.client.listen), mode="local", timeout=PATIENCE_S)
        assert [1, 2] == [await asyncio.to_thread(in_child, run_worker) for _ in range(2)]


def test_the_asgi_middleware_accepts_a_synchronous_limiter_and_an_asynchronous_key() -> None:
    async def key(scope: dict) -> str:
        return scope["path"]

    limiter = sync.DistributedRateLimiter("api", rate="1/h", on=sync.InMemoryBackend())
    browser = TestClient(RateLimitMiddleware(FastAPI(), limiter=limiter, key=key))

    assert [404, 429, 404] == [browser.get(path).status_code for path in ("/a", "/a", "/b")]
