"""The aiohttp application on a node's HTTP port.

It serves the health and readiness probes, /metrics and the routes of services. `HttpGuard` checks every request.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from aiohttp import web

from quorate.cluster.http.caller import CALLER
from quorate.cluster.http.exposition import METRICS_TYPE, exposition
from quorate.cluster.http.guard import METRICS, PROBES, HttpGuard, NotAllowed, is_navigation
from quorate.cluster.http.samples import Sample
from quorate.errors import BadRequest, Forbidden, QuorateError, TooLarge

CHALLENGE = {"WWW-Authenticate": 'Basic realm="quorate", charset="UTF-8"'}
REFRESH = "X-Quorate-Refresh"
"""The header that marks a page's automatic refresh request.

Such a request never gets an authentication challenge. A challenge would make the browser open a login dialog, and the refresh would hang
until the user closed that dialog.
"""


def make_application(
    probe: Callable[[str], tuple[int, str]], samples: Callable[[], Iterable[Sample]], routes: Iterable[web.RouteDef], guard: HttpGuard
) -> web.Application:
    """Returns the application. `probe` returns the status code and the JSON body for one of the paths in PROBES."""

    async def serve_probe(request: web.Request) -> web.Response:
        status, body = probe(request.path)
        return web.json_response(text=body, status=status)

    async def serve_metrics(request: web.Request) -> web.Response:
        # Rendering takes much longer than reading. With a thousand groups, it would delay the heartbeats if it ran in the event loop.
        body = await asyncio.to_thread(exposition, list(samples()))
        return web.Response(body=body, headers={"Content-Type": METRICS_TYPE})

    @web.middleware
    async def guarded(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
        """Checks the request with the guard, runs the handler, and converts errors to JSON responses.

        Status 400 means that the request is invalid. Status 503 means that a retry might succeed later or on another node.
        """
        try:
            resource = request.match_info.route.resource
            CALLER.set(await guard.check(request, None if resource is None else paths[resource]))
            return await handler(request)
        except NotAllowed as refusal:
            return _refusal_response(request, refusal)
        except QuorateError as error:
            return error_response(status_of(error), error.code, error.message, definite=error.definite)

    application = web.Application(middlewares=[guarded])
    own = [*(web.get(path, serve_probe) for path in PROBES), web.get(METRICS, serve_metrics)]
    paths = {added.resource: route.path for route in (*own, *routes) for added in route.register(application.router)}
    return application


def _refusal_response(request: web.Request, refusal: NotAllowed) -> web.Response:
    """Returns a JSON error for programs, and a plain-text error for browsers."""
    if is_navigation(request) or REFRESH in request.headers:
        is_challenge = refusal.status == 401 and REFRESH not in request.headers
        return web.Response(text=f"Quorate: {refusal}.\n", status=refusal.status, headers=CHALLENGE if is_challenge else None)
    return error_response(refusal.status, "NotAllowed", str(refusal))


def status_of(error: QuorateError) -> int:
    return 400 if isinstance(error, BadRequest | TooLarge) else 403 if isinstance(error, Forbidden) else 503


def error_response(status: int, code: str, message: str, *, definite: bool = True) -> web.Response:
    body = {"error": {"code": code, "message": message, "definite": definite}}
    return web.json_response(body, status=status, headers=CHALLENGE if status == 401 else None)
