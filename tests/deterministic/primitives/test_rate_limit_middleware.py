"""The ASGI middleware: what is over the limit is answered with 429 and never reaches the application."""

from collections.abc import Callable

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from quorate import Here, Limiter, ManualClock, RateLimit, SharedLimiter


def service(handled: list[str], **settings: object) -> Callable[..., httpx.AsyncClient]:
    """Makes clients, each with an address of its own."""

    async def handle(request: Request) -> PlainTextResponse:
        handled.append(request.url.path)
        return PlainTextResponse("found")

    app = Starlette(routes=[Route("/{path}", handle)], middleware=[Middleware(RateLimit, **settings)])
    return lambda host: httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(host, 4000)), base_url="http://service")


async def test_a_client_over_its_limit_is_told_when_to_come_back_and_others_are_served() -> None:
    clock = ManualClock()
    handled: list[str] = []
    make = service(handled, limiter=Limiter("api", rate="2/min", clock=clock))
    async with make("10.0.0.1") as one, make("10.0.0.2") as other:
        answers = [await one.get("/a"), await one.get("/b"), await one.get("/c"), await other.get("/d")]
        clock.advance(30)
        answers.append(await one.get("/e"))

    assert [200, 200, 429, 200, 200] == [answer.status_code for answer in answers]
    assert ("30", "api allows 2/min; the next is free in 30 s") == (answers[2].headers["Retry-After"], answers[2].text)
    assert ["/a", "/b", "/d", "/e"] == handled
    assert "RateLimit" not in answers[0].headers


async def test_the_headers_of_the_draft_are_there_if_asked_for() -> None:
    make = service([], limiter=Limiter('my "api"', rate="2/min", clock=ManualClock()), draft_headers=True)
    async with make("10.0.0.1") as client:
        answers = [await client.get("/a") for _ in range(3)]

    assert {"\"my 'api'\";q=2;w=60"} == {answer.headers["RateLimit-Policy"] for answer in answers}
    assert ["\"my 'api'\";r=1;t=30", "\"my 'api'\";r=0;t=60", "\"my 'api'\";r=0;t=60"] == [
        answer.headers["RateLimit"] for answer in answers
    ]


async def test_a_key_of_ones_own_may_let_requests_pass() -> None:
    def key(scope: dict[str, str]) -> str | None:
        return None if scope["path"] == "/health" else "all"

    make = service([], limiter=Limiter("api", rate="1/min"), key=key)
    async with make("10.0.0.1") as client:
        answers = [await client.get(path) for path in ("/a", "/health", "/health", "/a")]

    assert [200, 200, 200, 429] == [answer.status_code for answer in answers]


@pytest.mark.parametrize("mode", ["local", "quota"])
async def test_a_shared_limit_works_as_well(mode: str) -> None:
    make = service([], limiter=SharedLimiter("api", rate="1/min", on=Here(clock=ManualClock()), mode=mode))
    async with make("10.0.0.1") as client:
        assert [200, 429] == [(await client.get("/a")).status_code for _ in range(2)]
