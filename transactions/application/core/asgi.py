"""The ASGI middleware that joins a caller's transaction, and ends a request's blocks before its response. See responses.py.

Relies on internals of Starlette: a router calls its `middleware_stack`, and the response to an exception is sent while that exception is
being handled. After a change: a failed request can commit. Tested by tests/integration/transactions/core/test_failed_requests.py.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import nullcontext
from http import HTTPStatus
from math import inf
from typing import Any

from quorate import tracing
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.arguments import require
from quorate.transactions.application.core.current import detached, forget_ended_transaction, on_request_failed, open_transaction
from quorate.transactions.application.core.http import CanJoin, check_can_join, is_unfinished, vote_for
from quorate.transactions.application.core.joining import JoinedTransaction
from quorate.transactions.application.core.responses import PendingResponse, ending
from quorate.transactions.model.errors import RolledBack
from quorate.transactions.model.header import HEADER

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Message, Receive, Send], Awaitable[None]]

ASGI_HEADER = HEADER.lower().encode()
SCOPE_KEY = "quorate.response"
"""The key of the ASGI scope under which `TransactionMiddleware` stores the request's `PendingResponse`."""
OUTSIDE_MIDDLEWARE = (
    "this request arrived inside transaction {gid}, which could fail to commit after the response has been sent. If a middleware begins "
    "the transaction, add TransactionMiddleware after it, so that it is the outer one. If the application is called in the same process, "
    "give the client `event_hooks=coordinator.httpx`, or call it in `with detached():`"
)


class TransactionMiddleware:
    """ASGI middleware that joins the caller's transaction, and delays each response until the request's work is prepared or committed.

    A request with a `Quorate-Transaction` header joins that transaction, and its response carries the service's vote. A FastAPI dependency
    or another middleware can keep a transaction or session open in an `async with` block. In every request, this middleware ends such
    blocks before the response starts. If such a block cannot commit, its error replaces the response. If the request has failed, the
    blocks are rolled back. If the transaction of a streaming body fails and the body raises the error, the response is aborted.

    Args:
        app: The ASGI application to wrap.
        coordinator: The application's `Coordinator`.

    Raises:
        BadRequest: If `coordinator` belongs to the synchronous API. Also for a request that arrives inside a transaction of an outer
            middleware.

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
        _EndpointGuard.install(app)
        _EndpointGuard.install_before_bare_router(app)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        _EndpointGuard.install(scope.get("app"))
        forget_ended_transaction()
        if scope["type"] != "http" or SCOPE_KEY in scope:  # A mounted application can have the middleware too.
            await self._app(scope, receive, send)
            return
        header = next((value for key, value in scope.get("headers", ()) if key == ASGI_HEADER), None)
        if header is None:
            if (outer := open_transaction()) is not None:
                raise BadRequest(OUTSIDE_MIDDLEWARE.format(gid=outer.life.gid))
            await self._serve(scope, receive, send, None)
            return
        try:
            joined = self._coordinator.join(header.decode("latin-1"))
        except QuorateError as error:
            await _refuse(send, error)
            return
        with tracing.request_baggage((key.decode("latin-1"), value.decode("latin-1")) for key, value in scope["headers"]):
            async with joined:
                try:
                    await self._serve(scope, receive, send, joined)
                except Exception as error:
                    if (vote := await joined.vote_for_error(error)) is not None:
                        await send({"type": "http.response.start", "status": 500, "headers": [(ASGI_HEADER, vote.encode())]})
                        await send({"type": "http.response.body"})
                    raise

    async def _serve(self, scope: Message, receive: Receive, send: Send, joined: JoinedTransaction | None) -> None:
        failure: Exception | None = None

        async def receive_detached() -> Message:
            with detached():  # See `forget_ended_transaction`.
                return await receive()

        async def send_when_decided(message: Message) -> None:
            nonlocal failure
            if message["type"] == "http.response.start":
                _note_failure(response, scope, message["status"])
                try:
                    await response.start()
                except Exception as error:
                    failure = error
                    raise  # This also keeps the body and the background tasks from running.
                if joined is not None:
                    with ending():
                        vote = await vote_for(joined, message["status"], has_failed=response.error is not None)
                    message["headers"] = [*message.get("headers", ()), (ASGI_HEADER, vote.encode())]
            await output.send(message)

        with PendingResponse() as response:
            scope[SCOPE_KEY] = response
            output = _Output(send, response, joined, is_head=scope.get("method") == "HEAD")
            try:
                await self._app(scope, receive_detached, send_when_decided)
            except Exception:
                if failure is None:
                    if not response.has_failure:
                        await output.flush()
                    raise
            finally:
                del scope[SCOPE_KEY]
            await output.flush()
        if failure is not None:
            raise failure  # Starlette may have wrapped it in "response already started", although nothing has been sent.


class _EndpointGuard:
    """Ends the blocks of an endpoint's own task. An `@app.middleware("http")` function relays the response from that task to another,
    which is outside the endpoint's dependencies and does not see its exception.
    """

    def __init__(self, app: Application) -> None:
        self._app = app

    @classmethod
    def install(cls, application: object) -> None:
        """Puts the guard between the middlewares and the routes of a Starlette or FastAPI application."""
        router: Any = getattr(application, "router", None)
        if (routes := getattr(router, "middleware_stack", None)) is not None and not isinstance(routes, cls):
            router.middleware_stack = cls(routes)

    @classmethod
    def install_before_bare_router(cls, middleware: Any) -> None:
        """Follows a chain of middlewares to a router that has no `middleware_stack`, as in FastAPI 0.105."""
        while (inner := getattr(middleware, "app", None)) is not None and not hasattr(middleware, "routes"):
            if hasattr(inner, "routes") and not hasattr(inner, "middleware_stack"):
                middleware.app = cls(inner)
            middleware = inner

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        response: PendingResponse | None = scope.get(SCOPE_KEY)
        if response is None:
            await self._app(scope, receive, send)
            return
        task = asyncio.current_task()
        failure: Exception | None = None

        async def send_when_ended(message: Message) -> None:
            nonlocal failure
            if message["type"] == "http.response.start":
                _note_failure(response, scope, message["status"])
                try:
                    await response.end_enclosing_blocks(up_to=task)
                except Exception as error:
                    failure = error
                    raise
            await send(message)

        try:
            await self._app(scope, receive, send_when_ended)
        except Exception as error:
            if failure is None:
                on_request_failed(f"it has raised {type(error).__name__}")  # A middleware may turn the exception into a response.
                raise
        if failure is not None:
            raise failure


def _note_failure(response: PendingResponse, scope: Message, status: int) -> None:
    """Records whether a response shows that its request has failed. Call it in the task that sends the response.

    Starlette, whose router sets "endpoint", sends the response to an exception while it is handling that exception. An error status from
    any other source might also stand for an exception.
    """
    if "endpoint" in scope:
        is_exception = status >= HTTPStatus.MULTIPLE_CHOICES and sys.exception() is not None
    else:
        is_exception = status >= HTTPStatus.BAD_REQUEST
    if is_exception or is_unfinished(status):
        response.error = response.error or RolledBack(f"the response has status {status}")


class _Output:
    """Forwards a response to the server, but withholds its end while a transaction of the request can still fail.

    `send` never waits for that transaction, because the transaction's block may end only after `send` has returned.
    """

    def __init__(self, send: Send, response: PendingResponse, joined: JoinedTransaction | None, *, is_head: bool) -> None:
        self._send = send
        self._response = response
        self._joined = joined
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
        if self._joined is not None and self._missing_bytes == 0:
            self._joined.on_responded()


async def _refuse(send: Send, error: QuorateError) -> None:
    body = error.message.encode()
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": 400, "headers": headers})
    await send({"type": "http.response.body", "body": body})
