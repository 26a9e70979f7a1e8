"""The ASGI, aiohttp and httpx middlewares and hooks that propagate transactions between HTTP services.

Relies on internals of httpx: the caller's frame, in case an `httpx.Client` has the asyncio hooks. After a change: Python warns that a
coroutine was never awaited. Tested by tests/integration/sync/test_wsgi_transactions.py.
"""

import sys
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from contextlib import nullcontext
from http import HTTPStatus
from inspect import CO_COROUTINE
from math import inf
from typing import TYPE_CHECKING, Any, Protocol

from quorate import tracing
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.arguments import require
from quorate.transactions.client.calls import invite, invite_from_thread, record_vote
from quorate.transactions.client.current import current, detached, forget_ended_transaction, open_transaction, owning_transaction
from quorate.transactions.client.joining import JoinedTransaction
from quorate.transactions.client.responses import PendingResponse, ending, is_failure
from quorate.transactions.errors import RolledBack
from quorate.transactions.header import HEADER

if TYPE_CHECKING:
    import httpx
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse
    from aiohttp.web import Request, StreamResponse

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Message, Receive, Send], Awaitable[None]]
Handler = Callable[["Request"], Awaitable["StreamResponse"]]
Middleware = Callable[["Request", Handler], Awaitable["StreamResponse"]]

ASGI_HEADER = HEADER.lower().encode()


class CanJoin(Protocol):
    """The part of `Coordinator` that the middlewares need."""

    def join(self, header: str) -> JoinedTransaction: ...


def check_can_join(coordinator: object) -> None:
    require(hasattr(coordinator, "join") and not isinstance(coordinator, str | bytes | type), "coordinator", "a Coordinator", coordinator)


class TransactionMiddleware:
    """ASGI middleware that joins the caller's transaction, and delays each response until the request's work is prepared or committed.

    A request with a `Quorate-Transaction` header joins that transaction, and its response carries the service's vote. A FastAPI dependency
    or another middleware can keep a transaction or session open in an `async with` block. In every request, this middleware ends such
    blocks before the response starts. If such a block cannot commit, its error replaces the response. If the transaction of a streaming
    body fails and the body raises the error, the response is aborted.

    Args:
        app: The ASGI application to wrap.
        coordinator: The application's `Coordinator`.

    Raises:
        BadRequest: If `coordinator` belongs to the synchronous API.

    Example:
        ```python
        app = FastAPI(lifespan=lifespan)
        app.add_middleware(TransactionMiddleware, coordinator=coordinator)
        ```
    """

    def __init__(self, app: Application, coordinator: CanJoin) -> None:
        if hasattr(coordinator, "__enter__") and not hasattr(coordinator, "__aenter__"):
            raise BadRequest(f"coordinator must be asynchronous, got {coordinator!r}; import Coordinator from `quorate.transactions`")
        require(callable(app), "app", "an ASGI application", app)
        check_can_join(coordinator)
        self._app = app
        self._coordinator = coordinator
        PendingResponse.is_in_use = True

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        forget_ended_transaction()
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        header = next((value for key, value in scope.get("headers", ()) if key == ASGI_HEADER), None)
        if header is None:
            await self._serve(scope, receive, send, None)
            return
        try:
            joined = self._coordinator.join(header.decode("latin-1"))
        except QuorateError as error:
            await _refuse(send, error)
            return
        with tracing.request_baggage((key.decode("latin-1"), value.decode("latin-1")) for key, value in scope["headers"]):
            async with joined:
                await self._serve(scope, receive, send, joined)

    async def _serve(self, scope: Message, receive: Receive, send: Send, joined: JoinedTransaction | None) -> None:
        failure: Exception | None = None

        async def receive_detached() -> Message:
            with detached():  # See `forget_ended_transaction`.
                return await receive()

        async def send_when_decided(message: Message) -> None:
            nonlocal failure
            if message["type"] == "http.response.start":
                try:
                    await response.start(message["status"])
                except Exception as error:
                    failure = error
                    raise  # This also keeps the body and the background tasks from running.
                if joined is not None:
                    with ending():
                        vote = await _vote(joined, message["status"])
                    message["headers"] = [*message.get("headers", ()), (ASGI_HEADER, vote.encode())]
            await output.send(message)

        with PendingResponse() as response:
            response.adopt_outer_blocks(scope)
            output = _Output(send, response, is_head=scope.get("method") == "HEAD")
            try:
                await self._app(scope, receive_detached, send_when_decided)
            except Exception:
                if failure is None:
                    if not response.has_failure:
                        await output.flush()
                    raise
            await output.flush()
        if failure is not None:
            raise failure  # Starlette may have wrapped it in "response already started", although nothing has been sent.


class _Output:
    """Forwards a response to the server, but withholds its end while a transaction of the request can still fail.

    `send` never waits for that transaction, because the transaction's block may end only after `send` has returned.
    """

    def __init__(self, send: Send, response: PendingResponse, *, is_head: bool) -> None:
        self._send = send
        self._response = response
        self._withheld: list[Message] = []
        self._is_success = False
        self._is_sized = is_head
        self._is_streamed = False
        self._missing_bytes = 0.0 if is_head else inf
        """How much more of the body the client needs before it considers the response complete."""

    async def send(self, message: Message) -> None:
        is_start = message["type"] == "http.response.start"
        if is_start:
            self._is_success = message["status"] < HTTPStatus.BAD_REQUEST
            headers = message["headers"] = list(message.get("headers", ()))
            length = next((value for key, value in headers if key.lower() == b"content-length"), b"")
            length = b"0" if message["status"] in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED) else length
            if length.isdigit() and not self._is_sized:
                self._is_sized, self._missing_bytes = True, int(length)
        elif message["type"] in ("http.response.body", "http.response.pathsend"):
            self._missing_bytes = self._missing_bytes - len(message.get("body", b"")) if message.get("more_body") else 0
        self._withheld.append(message)
        has_more = bool(message.get("more_body"))
        self._is_streamed |= has_more
        is_decisive = self._missing_bytes == 0 or (is_start and self._is_sized)
        # BaseHTTPMiddleware ends a stream normally even if its body has raised an exception, and raises that exception afterwards.
        might_fail = self._response.is_provisional or (self._response.has_failure and (self._is_streamed or not self._is_sized))
        might_fail |= has_more and self._response.running_count > 0  # A relayed body holds its block in another task.
        if not (self._is_success and is_decisive and might_fail):
            await self.flush()

    async def flush(self) -> None:
        while self._withheld:
            with nullcontext() if open_transaction() else detached():  # The server and outer middleware have no part in a rollback.
                await self._send(self._withheld.pop(0))


async def _vote(joined: JoinedTransaction, status: int) -> str:
    """Returns the vote for a response. A failed request votes no if it has done any work, because that work might be incomplete."""
    if is_failure(status) and (joined.branches or joined.open_branches or joined.votes or joined.working_tasks):
        joined.fail(RolledBack(f"the response has status {status}"))
    return await joined.vote()


async def _refuse(send: Send, error: QuorateError) -> None:
    body = error.message.encode()
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": 400, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def aiohttp_server(coordinator: CanJoin) -> Middleware:
    """Returns the middleware that `Coordinator.aiohttp` exposes."""
    from aiohttp import web

    @web.middleware
    async def join(request: "Request", handler: Handler) -> "StreamResponse":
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
                    vote.headers[HEADER] = await _vote(joined, vote.status)
                    raise
                if response.prepared:
                    raise BadRequest(
                        f"the handler for {request.path} sent its response headers before the service could vote, so transaction "
                        f"{joined.gid} is rolled back; to stream inside a transaction, return web.Response(body=an_async_generator) "
                        "instead of calling prepare()"
                    )
                response.headers[HEADER] = await _vote(joined, response.status)
                return response

    return join


async def aiohttp_client(request: "ClientRequest", handler: "ClientHandlerType") -> "ClientResponse":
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


def set_header(request: "httpx.Request", header: str | None) -> None:
    """Adds the header to an httpx request. With None, removes the one that was added when the same request was sent in a transaction."""
    if header is not None:
        request.headers[HEADER] = header
        request.extensions = {**request.extensions, HEADER: header}
        tracing.inject(request.headers)
    elif request.headers.get(HEADER, "") == request.extensions.get(HEADER):
        del request.headers[HEADER]


def read_vote(response: "httpx.Response") -> None:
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


def _on_request(request: "httpx.Request") -> Any:
    transaction = owning_transaction()

    async def add_header() -> None:
        set_header(request, None if transaction is None else await invite(transaction))

    if not _is_called_by_synchronous_client():
        return add_header()
    set_header(request, None if transaction is None else invite_from_thread(transaction))
    return None


def _on_response(response: "httpx.Response") -> Any:
    async def read() -> None:
        read_vote(response)

    return read_vote(response) if _is_called_by_synchronous_client() else read()


HTTPX: Mapping[str, list[Callable[[Any], Awaitable[None]]]] = {"request": [_on_request], "response": [_on_response]}
"""The `event_hooks` of an httpx client. They also work in an `httpx.Client` that is used in another thread."""
