"""The aiohttp and httpx middlewares and hooks that propagate transactions between HTTP services. asgi.py has the ASGI middleware.

Relies on internals of httpx: the caller's frame, in case an `httpx.Client` has the asyncio hooks. After a change: Python warns that a
coroutine was never awaited. Tested by tests/integration/sync/test_wsgi_transactions.py.
"""

import sys
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from inspect import CO_COROUTINE
from typing import Any, Protocol

lazy import httpx
lazy from aiohttp import ClientHandlerType, ClientRequest, ClientResponse, web
lazy from aiohttp.typedefs import Handler, Middleware
lazy from aiohttp.web import Request, StreamResponse

from quorate import tracing
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.arguments import require
from quorate.transactions.application.core.calls import invite, invite_from_thread, record_vote
from quorate.transactions.application.core.current import current, on_request_failed, owning_transaction
from quorate.transactions.application.core.joining import JoinedTransaction
from quorate.transactions.model.errors import RolledBack
from quorate.transactions.model.header import HEADER


class CanJoin(Protocol):
    """The part of `Coordinator` that the middlewares need."""

    def join(self, header: str) -> JoinedTransaction: ...


def check_can_join(coordinator: object) -> None:
    require(hasattr(coordinator, "join") and not isinstance(coordinator, str | bytes | type), "coordinator", "a Coordinator", coordinator)


def is_unfinished(status: int) -> bool:
    """Returns True for a status that a timeout middleware might have produced while the handler was still working."""
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.REQUEST_TIMEOUT


async def vote_for(joined: JoinedTransaction, status: int, *, has_failed: bool) -> str:
    """Returns the vote for a response. A failed request votes no if it has done any work, because that work might be incomplete."""
    if is_unfinished(status) and joined.has_worked:
        joined.fail(RolledBack(f"the response has status {status}"))
    elif has_failed:
        on_request_failed(f"the response has status {status}")
    return await joined.vote()


def aiohttp_server(coordinator: CanJoin) -> Middleware:
    """Returns the middleware that `Coordinator.aiohttp` exposes."""

    @web.middleware
    async def join(request: Request, handler: Handler) -> StreamResponse:
        header = request.headers.get(HEADER)
        if header is None:
            return await handler(request)
        try:
            joined = coordinator.join(header)
        except QuorateError as error:
            return web.Response(status=400, text=error.message)
        with tracing.request_baggage(request.headers.items()):
            async with joined:
                try:
                    response = await handler(request)
                except web.HTTPException as vote:
                    vote.headers[HEADER] = await vote_for(joined, vote.status, has_failed=vote.status >= HTTPStatus.BAD_REQUEST)
                    raise
                except Exception as error:
                    if request.writer.output_size or (no_vote := await joined.vote_for_error(error)) is None:
                        raise
                    request.app.logger.exception("Error handling request")
                    raise web.HTTPInternalServerError(headers={HEADER: no_vote}) from error
                if response.prepared:
                    raise BadRequest(
                        f"the handler for {request.path} sent its response headers before the service could vote, so transaction "
                        f"{joined.gid} is rolled back; to stream inside a transaction, return web.Response(body=an_async_generator) "
                        "instead of calling prepare()"
                    )
                response.headers[HEADER] = await vote_for(joined, response.status, has_failed=False)
                return response

    return join


async def aiohttp_client(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
    """Propagates the current transaction to the called service, as a middleware of an aiohttp `ClientSession`."""
    transaction = owning_transaction()
    if transaction is None:
        return await handler(request)
    request.headers[HEADER] = await invite(transaction)
    tracing.inject(request.headers)
    response = await handler(request)
    try:
        record_vote(transaction, response.headers.get(HEADER), f"{request.url.origin()}", response.status)
    except QuorateError:
        response.close()  # The caller never receives the response, so it cannot close it.
        raise
    return response


def set_header(request: httpx.Request, header: str | None) -> None:
    """Adds the header to an httpx request. With None, removes the one that was added when the same request was sent in a transaction."""
    if header is not None:
        request.headers[HEADER] = header
        request.extensions = {**request.extensions, HEADER: header}
        tracing.inject(request.headers)
    elif request.headers.get(HEADER, "") == request.extensions.get(HEADER):
        del request.headers[HEADER]


def read_vote(response: httpx.Response) -> None:
    """Records the vote in an httpx response, if its request belonged to the current transaction."""
    transaction = current.get()
    if transaction is not None and HEADER in response.request.headers:
        service = f"{response.url.scheme}://{response.url.netloc.decode()}"
        record_vote(transaction, response.headers.get(HEADER), service, response.status_code)


def _is_called_by_synchronous_client() -> bool:
    """Returns True if `httpx.Client` has called the calling hook. That client would silently discard a coroutine.

    This is the fallback for programs that give it these hooks instead of those in integrations/sync/transactions/hooks.py.
    """
    caller = sys._getframe(2)
    return caller.f_globals.get("__name__", "").startswith("httpx") and not caller.f_code.co_flags & CO_COROUTINE


def _on_request(request: httpx.Request) -> Any:
    transaction = owning_transaction()

    async def add_header() -> None:
        set_header(request, None if transaction is None else await invite(transaction))

    if not _is_called_by_synchronous_client():
        return add_header()
    set_header(request, None if transaction is None else invite_from_thread(transaction))
    return None


def _on_response(response: httpx.Response) -> Any:
    async def read() -> None:
        read_vote(response)

    return read_vote(response) if _is_called_by_synchronous_client() else read()


HTTPX: Mapping[str, list[Callable[[Any], Awaitable[None]]]] = {"request": [_on_request], "response": [_on_response]}
"""The `event_hooks` of an httpx client. They also work in an `httpx.Client` that is used in another thread."""
