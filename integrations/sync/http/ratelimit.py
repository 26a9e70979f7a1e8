"""Rate limiting middleware for any WSGI application (PEP 3333), such as Flask, Django, Pyramid or Bottle."""

from collections.abc import Callable, Iterable
from inspect import iscoroutinefunction
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_flags
from quorate.primitives.ratelimit.http import Headers, check_limiter, host_key, rate_limit_headers, rejection
from quorate.sync.bridge.wrappers import check_plain
from quorate.sync.limiters import DistributedRateLimiter, RateLimiter


def client_host(environ: WSGIEnvironment) -> str:
    """Returns the client address of a WSGI request, for use as a rate limit key.

    An IPv6 address is reduced to its /64 network, because one subscriber can use any address in that network. An IPv4-mapped IPv6 address,
    such as ::ffff:192.0.2.7, counts as the IPv4 address. Behind a proxy, the result is the proxy's address, unless an outer middleware such
    as Werkzeug's `ProxyFix` has replaced `REMOTE_ADDR`.

    Args:
        environ: The WSGI environment of the request.

    Returns:
        The IPv4 address or IPv6 network. Requests without an address, for example on a Unix socket, share the key "".
    """
    return host_key(str(environ.get("REMOTE_ADDR") or ""))


class RateLimitMiddleware:
    """WSGI middleware that applies a rate limit to each request.

    A rejected request gets status 429 with a Retry-After header, and never reaches the application.

    Args:
        app: The WSGI application to wrap.
        limiter: The rate limiter. Each request costs one unit.
        key: A function that returns the rate limit key for a WSGI environment, or None to exempt the request. `client_host` limits each
            address.
        draft_headers: Whether to add the RateLimit and RateLimit-Policy headers of draft-ietf-httpapi-ratelimit-headers to each response.

    Raises:
        BadRequest: If `app`, `limiter` or `key` is asynchronous.

    Example:
        ```python
        app.wsgi_app = RateLimitMiddleware(app.wsgi_app, limiter=RateLimiter("api", rate="100/min"), key=client_host)
        ```
    """

    def __init__(
        self,
        app: WSGIApplication,
        *,
        limiter: RateLimiter | DistributedRateLimiter,
        key: Callable[[WSGIEnvironment], str | None],
        draft_headers: bool = False,
    ) -> None:
        check_plain(app, "app")
        check_plain(key, "key")
        check_limiter(limiter)
        if iscoroutinefunction(limiter.take):
            raise BadRequest(f"limiter must be synchronous, got {limiter!r}; import DistributedRateLimiter from `quorate.sync`")
        self._app = app
        self._limiter = limiter
        self._key = key
        check_flags(draft_headers=draft_headers)
        self._draft_headers = draft_headers

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        key = self._key(environ)
        if key is None:
            return self._app(environ, start_response)
        limiter = self._limiter
        decision = limiter.take(key)
        added = rate_limit_headers(limiter.name, limiter.rate, decision) if self._draft_headers else []
        if not decision.allowed:
            headers, body = rejection(limiter.name, limiter.rate, decision)
            start_response("429 Too Many Requests", [*headers, *added])
            return [] if environ.get("REQUEST_METHOD") == "HEAD" else [body]

        def start_with_headers(status: str, headers: Headers, exc_info: Any = None) -> Callable[[bytes], object]:
            return start_response(status, [*headers, *added], exc_info)

        return self._app(environ, start_with_headers if added else start_response)
