"""A limit before any ASGI application: FastAPI, Starlette, Quart, Litestar.

    app.add_middleware(RateLimit, limiter=Limiter("api", rate="100/min"), key=client_host)

A refused HTTP request or WebSocket handshake gets 429 with Retry-After and never reaches the application.
"""

from collections.abc import Awaitable, Callable, MutableMapping
from inspect import isawaitable
from ipaddress import IPv4Address, IPv6Address, IPv6Network
from math import ceil
from typing import TYPE_CHECKING, Any

from quorate.primitives.ratelimit.limiter import RateLimitDecision, RateLimiter, refusal

if TYPE_CHECKING:
    from quorate.primitives.ratelimit.shared import DistributedRateLimiter

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

NAT64 = IPv6Network("64:ff9b::/96")
"""RFC 6052: a translator presents every IPv4 caller under this one prefix."""
RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")
"""The ASGI messages that carry response headers."""


def client_host(scope: Scope) -> str:
    """Returns the caller of an ASGI request as a rate limit key: its IPv4 address, or the /64 network of its IPv6 address.

    A subscriber can use any address of its /64. An IPv4 address in IPv6 form (::ffff:192.0.2.7) counts as that IPv4 address. Requests
    without an address, as on a Unix socket, share the key "". Behind a proxy the address is the proxy's, unless the server trusts it."""
    client = scope.get("client")
    host = str(client[0] or "") if client else ""
    if ":" not in host:
        return host
    try:
        address = IPv6Address(host.strip("[]").partition("%")[0])
    except ValueError:
        return host
    if address.ipv4_mapped is not None or address in NAT64:
        return str(IPv4Address(address.packed[-4:]))
    return "::1" if address.is_loopback else f"{IPv6Address(address.packed[:8] + bytes(8))}/64"


class RateLimitMiddleware:
    """ASGI middleware that takes one unit from `limiter` for each HTTP request and each WebSocket handshake.

    `key` returns the rate limit key for an ASGI scope, or None to exempt the request."""

    def __init__(
        self,
        app: Application,
        *,
        limiter: "RateLimiter | DistributedRateLimiter",
        key: Callable[[Scope], str | None] = client_host,
        draft_headers: bool = False,
    ) -> None:
        """`draft_headers`: add RateLimit and RateLimit-Policy to each answer, as draft-ietf-httpapi-ratelimit-headers has them."""
        self._app = app
        self._limiter = limiter
        self._key = key
        self._draft_headers = draft_headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        key = self._key(scope) if scope["type"] in ("http", "websocket") else None
        if key is None:
            return await self._app(scope, receive, send)
        asked = self._limiter.take(key)
        decision = await asked if isawaitable(asked) else asked
        headers = self._headers(decision) if self._draft_headers else []
        if not decision.allowed:
            return await self._refuse(scope, receive, send, decision, headers)

        async def send_with_headers(message: Message) -> None:
            if message["type"] in RESPONSE_STARTS:
                message["headers"] = [*message.get("headers", ()), *headers]
            await send(message)

        return await self._app(scope, receive, send_with_headers if headers else send)

    def _headers(self, decision: RateLimitDecision) -> list[tuple[bytes, bytes]]:
        rate = self._limiter.rate
        name = self._limiter.name.encode("ascii", "replace").decode().translate({ord('"'): "'", ord("\\"): "/"})
        policy = f'"{name}";q={rate.count};w={rate.period_s}'
        state = f'"{name}";r={decision.remaining};t={ceil(decision.reset)}'
        return [(b"ratelimit-policy", policy.encode()), (b"ratelimit", state.encode())]

    async def _refuse(
        self, scope: Scope, receive: Receive, send: Send, decision: RateLimitDecision, headers: list[tuple[bytes, bytes]]
    ) -> None:
        response = "http.response"
        if scope["type"] == "websocket":
            if (await receive())["type"] != "websocket.connect":
                return  # the caller has already disconnected
            response = "websocket.http.response"
            if response not in (scope.get("extensions") or ()):
                # Without the denial response extension, the server answers a close before the handshake with 403.
                await send({"type": "websocket.close", "code": 1013, "reason": "rate limit exceeded"})
                return
        error = refusal(self._limiter.name, self._limiter.rate, "", 1, decision.retry_after)
        body = str(error).encode()
        own = [(name.lower().encode(), value.encode()) for name, value in error.headers().items()]
        described = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", str(len(body)).encode())]
        await send({"type": f"{response}.start", "status": 429, "headers": [*described, *own, *headers]})
        await send({"type": f"{response}.body", "body": body})
