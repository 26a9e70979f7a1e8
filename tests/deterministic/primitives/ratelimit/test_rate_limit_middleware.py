"""The ASGI middleware: a request over the limit is answered with 429 and never reaches the application."""

from collections.abc import Callable

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

from quorate import DistributedRateLimiter, InMemoryBackend, ManualClock, RateLimiter, RateLimitMiddleware, client_host


def service(handled: list[str], **settings: object) -> Callable[..., httpx.AsyncClient]:
    """Makes clients, each with an address of its own."""

    async def handle(request: Request) -> PlainTextResponse:
        handled.append(request.url.path)
        return PlainTextResponse("found")

    app = Starlette(routes=[Route("/{path}", handle)], middleware=[Middleware(RateLimitMiddleware, **{"key": client_host} | settings)])
    return lambda host: httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(host, 4000)), base_url="http://service")


async def test_a_client_over_its_limit_gets_retry_after_and_others_are_served() -> None:
    clock = ManualClock()
    handled: list[str] = []
    make = service(handled, limiter=RateLimiter("api", rate="2/min", clock=clock))
    async with make("10.0.0.1") as one, make("10.0.0.2") as other:
        answers = [await one.get("/a"), await one.get("/b"), await one.get("/c"), await other.get("/d")]
        clock.advance(30)
        answers.append(await one.get("/e"))

    assert [200, 200, 429, 200, 200] == [answer.status_code for answer in answers]
    assert ("30", "api allows 2/min; retry in 30 s") == (answers[2].headers["Retry-After"], answers[2].text)
    assert ["/a", "/b", "/d", "/e"] == handled
    assert "RateLimit" not in answers[0].headers


async def test_the_draft_rate_limit_headers_are_sent_on_request() -> None:
    make = service([], limiter=RateLimiter('my "api"', rate="2/min", clock=ManualClock()), draft_headers=True)
    async with make("10.0.0.1") as client:
        answers = [await client.get("/a") for _ in range(3)]

    assert {"\"my 'api'\";q=2;w=60"} == {answer.headers["RateLimit-Policy"] for answer in answers}
    assert ["\"my 'api'\";r=1;t=30", "\"my 'api'\";r=0;t=60", "\"my 'api'\";r=0;t=60"] == [
        answer.headers["RateLimit"] for answer in answers
    ]


async def test_a_custom_key_function_may_exempt_requests() -> None:
    def key(scope: dict[str, str]) -> str | None:
        return None if scope["path"] == "/health" else "all"

    make = service([], limiter=RateLimiter("api", rate="1/min"), key=key)
    async with make("10.0.0.1") as client:
        answers = [await client.get(path) for path in ("/a", "/health", "/health", "/a")]

    assert [200, 200, 200, 429] == [answer.status_code for answer in answers]


@pytest.mark.parametrize("mode", ["local", "quota"])
async def test_the_middleware_accepts_a_distributed_limiter(mode: str) -> None:
    make = service([], limiter=DistributedRateLimiter("api", rate="1/min", on=InMemoryBackend(clock=ManualClock()), mode=mode))
    async with make("10.0.0.1") as client:
        assert [200, 429] == [(await client.get("/a")).status_code for _ in range(2)]


@pytest.mark.parametrize(
    ("client", "key"),
    [
        (("192.0.2.7", 1), "192.0.2.7"),
        (("::ffff:192.0.2.7", 1), "192.0.2.7"),
        (("::FFFF:c000:207", 1), "192.0.2.7"),
        (("64:ff9b::192.0.2.7", 1), "192.0.2.7"),
        (("2001:db8:0:1::7", 1), "2001:db8:0:1::/64"),
        (("[2001:0DB8:0:1:ffff:1:2:3]", 1), "2001:db8:0:1::/64"),
        (("2001:db8:0:2::7", 1), "2001:db8:0:2::/64"),
        (("fe80::1%eth0", 1), "fe80::/64"),
        (("::1", 1), "::1"),
        (("testclient", 1), "testclient"),
        (("unix:", 0), "unix:"),
        ((None, 0), ""),
        (None, ""),
    ],
)
def test_a_caller_is_an_ipv4_address_or_an_ipv6_network(client: object, key: str) -> None:
    assert key == client_host({"client": client})


@pytest.mark.parametrize("can_deny", [True, False])
async def test_a_websocket_over_the_limit_is_denied_before_the_handshake(can_deny: bool) -> None:
    async def accept(websocket: WebSocket) -> None:
        await websocket.accept()

    async def receive() -> dict[str, str]:
        return {"type": "websocket.connect"}

    async def send(message: dict[str, object]) -> None:
        sent.append(message)

    sent: list[dict[str, object]] = []
    limit = Middleware(
        RateLimitMiddleware, limiter=RateLimiter("api", rate="1/min", clock=ManualClock()), key=client_host, draft_headers=True
    )
    app = Starlette(routes=[WebSocketRoute("/", accept)], middleware=[limit])
    extensions = {"websocket.http.response": {}} if can_deny else {}
    for _ in range(2):
        await app({"type": "websocket", "path": "/", "headers": [], "client": ("192.0.2.7", 1), "extensions": extensions}, receive, send)

    denial = ["websocket.http.response.start", "websocket.http.response.body"] if can_deny else ["websocket.close"]
    assert ["websocket.accept", *denial] == [message["type"] for message in sent]
    assert b"ratelimit" in dict(sent[0]["headers"])
    if can_deny:
        assert (429, b"60") == (sent[1]["status"], dict(sent[1]["headers"])[b"retry-after"])
