"""Rate limiting middleware for any ASGI application, such as FastAPI, Starlette, Quart or Litestar."""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from inspect import isawaitable, iscoroutinefunction
from typing import Any

from quorate.inputs.arguments import check_flags
from quorate.primitives.decorators import check_function
from quorate.primitives.ratelimit.http import Headers, check_limiter, host_key, rate_limit_headers, rejection
from quorate.primitives.ratelimit.limiter import RateLimitDecision, RateLimiter
lazy from quorate.primitives.ratelimit.shared import DistributedRateLimiter

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

RESPONSE_STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")
"""The ASGI messages that carry response headers."""


def client_host(scope: Scope) -> str:
    """Returns the client address of an ASGI request, for use as a rate limit key.

    An IPv6 address is reduced to its /64 network, because one subscriber can use any address in that network. An IPv4-mapped IPv6 address,
    such as ::ffff:192.0.2.7, counts as the IPv4 address. Behind a proxy, the result is the proxy's address, unless the ASGI server trusts
    the proxy's forwarding headers.

    Args:
        scope: The ASGI scope of the request.

    Returns:
        The IPv4 address or IPv6 network. Requests without an address, for example on a Unix socket, share the key "".
    """
    client = scope.get("client")
    return host_key(str(client[0] or "") if client else "")


class RateLimitMiddleware:
    """ASGI middleware that applies a rate limit to each HTTP request and WebSocket handshake.

    A rejected request gets status 429 with a Retry-After header, and never reaches the application.

    Args:
        app: The ASGI application to wrap.
        limiter: The rate limiter. Each request costs one unit.
        key: A function that returns the rate limit key for an ASGI scope, or None to exempt the request. It can be asynchronous.
            `client_host` limits each address.
        draft_headers: Whether to add the RateLimit and RateLimit-Policy headers of draft-ietf-httpapi-ratelimit-headers to each response.

    Example:
        ```python
        app.add_middleware(RateLimitMiddleware, limiter=RateLimiter("api", rate="100/min"), key=client_host)
        ```
    """

    def __init__(
        self,
        app: Application,
        *,
        limiter: RateLimiter | DistributedRateLimiter,
        key: Callable[[Scope], str | Awaitable[str | None] | None],
        draft_headers: bool = False,
    ) -> None:
        check_function("app", app)
        check_limiter(limiter)
        check_function("key", key)
        check_flags(draft_headers=draft_headers)
        self._app = app
        self._limiter = limiter
        self._is_blocking = hasattr(limiter, "mode") and not iscoroutinefunction(limiter.take)
        """True for the distributed limiter of `quorate.sync`, which must not wait in the event loop's thread."""
        self._key = key
        self._draft_headers = draft_headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        found = self._key(scope) if scope["type"] in ("http", "websocket") else None
        key = await found if isawaitable(found) else found
        if key is None:
            return await self._app(scope, receive, send)
        take: Callable[[str], RateLimitDecision | Awaitable[RateLimitDecision]] = self._limiter.take
        result = await asyncio.to_thread(take, key) if self._is_blocking else take(key)
        decision = await result if isawaitable(result) else result
        headers = _encoded(rate_limit_headers(self._limiter.name, self._limiter.rate, decision)) if self._draft_headers else []
        if not decision.allowed:
            return await self._refuse(scope, receive, send, decision, headers)

        async def send_with_headers(message: Message) -> None:
            if message["type"] in RESPONSE_STARTS:
                message["headers"] = [*message.get("headers", ()), *headers]
            await send(message)

        return await self._app(scope, receive, send_with_headers if headers else send)

    async def _refuse(
        self, scope: Scope, receive: Receive, send: Send, decision: RateLimitDecision, headers: list[tuple[bytes, bytes]]
    ) -> None:
        response = "http.response"
        if scope["type"] == "websocket":
            if (await receive())["type"] != "websocket.connect":
                return  # The client has already disconnected.
            response = "websocket.http.response"
            if response not in (scope.get("extensions") or ()):
                # Without the denial response extension, the server turns a close before the handshake into a 403 response.
                await send({"type": "websocket.close", "code": 1013, "reason": "rate limit exceeded"})
                return
        own, body = rejection(self._limiter.name, self._limiter.rate, decision)
        await send({"type": f"{response}.start", "status": 429, "headers": [*_encoded(own), *headers]})
        await send({"type": f"{response}.body", "body": body})


def _encoded(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers]
