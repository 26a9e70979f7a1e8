"""The WSGI middleware that joins a caller's transaction (PEP 3333).

Invariant: the server's `start_response` is called only after the request's work has been prepared, committed or rolled back. While a
transaction of a streaming body or of an outer middleware is open, the client does not get a complete response.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from quorate.errors import BadRequest
from quorate.sync.bridge.wrappers import check_plain
from quorate.sync.transactions.serving import CanJoin, RequestTransaction
from quorate.transactions.application.core.current import current, on_request_failed, open_transaction
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.http import check_can_join
from quorate.transactions.model.errors import RolledBack
from quorate.transactions.model.header import HEADER, no_vote

Headers = list[tuple[str, str]]

WSGI_HEADER = f"HTTP_{HEADER.upper().replace('-', '_')}"


class TransactionMiddleware:
    """WSGI middleware that joins the caller's transaction, and delays each response until the request's work is prepared or committed.

    A request with a `Quorate-Transaction` header joins that transaction, and its response carries the service's vote. The vote is no if an
    operation has failed, if the status is 5xx, or if it is 4xx after a write.
    A streaming body is produced after the vote, so it cannot add work to the transaction.

    In every request, a `begin` or `session` block that is still open when the response starts is rolled back, and `BadRequest` is raised to
    the server instead of the response.

    Args:
        app: The WSGI application to wrap.
        coordinator: The application's synchronous `Coordinator`.

    Raises:
        BadRequest: If `app` or `coordinator` is asynchronous.

    Example:
        ```python
        app = Flask(__name__)
        app.wsgi_app = TransactionMiddleware(app.wsgi_app, coordinator=coordinator)
        ```
    """

    def __init__(self, app: WSGIApplication, coordinator: CanJoin) -> None:
        check_plain(app, "app")
        if hasattr(coordinator, "__aenter__"):
            raise BadRequest(f"coordinator must be synchronous, got {coordinator!r}; import Coordinator from `quorate.sync.transactions`")
        check_can_join(coordinator)
        self._app = app
        self._coordinator = coordinator

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        headers = ((key.removeprefix("HTTP_").replace("_", "-"), value) for key, value in environ.items() if key.startswith("HTTP_"))
        try:
            transaction = RequestTransaction(self._coordinator, environ.get(WSGI_HEADER), headers)
        except BadRequest as error:
            text = error.message.encode()
            start_response("400 Bad Request", [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(text)))])
            return [text]
        response = _Response(transaction, start_response, is_head=environ.get("REQUEST_METHOD") == "HEAD")
        try:
            with transaction:
                response.run(self._app, environ)
            return response.for_server(environ.get("wsgi.file_wrapper"))
        except BaseException:
            with suppress(Exception):  # The application may try to end the blocks that have just been rolled back.
                response.close()
            raise


class _Stage(Enum):
    """The stages of a response, in order."""

    WORKING = auto()
    """The application has not called `start_response` yet."""
    DESCRIBED = auto()
    """The status and headers are known. The application may still be working, as Flask does in its teardown functions."""
    FINISHED = auto()
    """The request's work has ended, and the vote is known."""
    STARTED = auto()
    """The server has received the status and headers."""


class _Response:
    """One response on its way from the application to the server. It is also the iterable that the server gets for a streaming body."""

    def __init__(self, transaction: RequestTransaction, start_response: StartResponse, *, is_head: bool) -> None:
        self._transaction = transaction
        self._outer = None if is_head else open_transaction()
        """The transaction of an outer middleware or of a caller in the same thread. It ends after the response, so it cannot be awaited."""
        self._had_failed = self._outer is not None and self._outer.life.scopes.failure is not None
        self._start_response = start_response
        self._stage = _Stage.WORKING
        self._exc_info: Any = None
        self._vote: str | None = None
        self._body: Iterable[bytes] = ()
        self._chunks: Iterator[bytes] | None = None
        self._first_chunk: bytes | None = None
        self._current: ActionHost | None = None
        """The transaction that the body sees. It has ended, so any work that the body tries to add raises Closed instead of escaping it."""

    def run(self, app: WSGIApplication, environ: WSGIEnvironment) -> None:
        """Runs the application until it has described its response, and then finishes the request's work."""
        self._body = app(environ, self._describe)
        if self._stage is _Stage.WORKING:  # A generator calls `start_response` only when its first chunk is requested.
            self._chunks = iter(self._body)
            self._first_chunk = next((chunk for chunk in self._chunks if chunk or self._stage is not _Stage.WORKING), None)
        self._finish()
        self._current = current.get()

    def for_server(self, file_wrapper: object) -> Iterable[bytes]:
        """Returns the application's own iterable where possible, because a server recognizes it to send a file or to compute a length."""
        is_inert = isinstance(self._body, list | tuple) or (isinstance(file_wrapper, type) and isinstance(self._body, file_wrapper))
        if self._chunks is None and (is_inert or self._vote is None):
            self._start()
            if is_inert or self._length is None:
                return self._body
        return self

    @property
    def _length(self) -> int | None:
        return next((int(value) for key, value in self._headers if key.lower() == "content-length" and value.isdecimal()), None)

    def _describe(self, status: str, headers: Headers, exc_info: Any = None) -> Callable[[bytes], object]:
        """The `start_response` function that the application gets."""
        if exc_info is None and self._stage is not _Stage.WORKING:
            raise BadRequest("the WSGI application called start_response twice; PEP 3333 allows that only with `exc_info`")
        self._status, self._headers, self._exc_info = status, headers, exc_info
        if int(status.split()[0]) >= 400:  # Flask ends the blocks of `before_request` only afterwards.
            on_request_failed(f"the response has status {status}")
        if self._stage is _Stage.WORKING:
            self._stage = _Stage.DESCRIBED
        if self._vote is not None and self._transaction.joined is not None:
            self._vote = no_vote(self._transaction.joined.gid)  # The body has failed after the vote. The caller can still roll back.
        if self._stage is _Stage.STARTED:
            self._call_server()
        return self._write

    def _finish(self) -> None:
        if self._stage is _Stage.WORKING:
            raise BadRequest("the WSGI application produced its body without calling start_response; call it before the first chunk")
        if self._stage is _Stage.DESCRIBED:
            status, outer = int(self._status.split()[0]), self._outer
            self._vote = self._transaction.finish(status, self._exc_info and self._exc_info[1])
            if outer is not None and status < 400:
                if outer.life.scopes.failure is not None and not self._had_failed:
                    raise RolledBack(
                        f"transaction {outer.life.gid} will be rolled back, because an operation failed"
                    ) from outer.life.scopes.failure
                # Without a length, the client notices a body that is aborted because the commit has failed.
                self._headers = [(key, value) for key, value in self._headers if key.lower() != "content-length"]
            self._stage = _Stage.FINISHED

    def _start(self) -> None:
        if self._stage is _Stage.FINISHED:
            self._call_server()
            self._stage = _Stage.STARTED

    def _call_server(self) -> None:
        exc_info, self._exc_info = self._exc_info, None  # The traceback refers to this object, which would create a reference cycle.
        headers = self._headers if self._vote is None else [*self._headers, (HEADER, self._vote)]
        # Some servers raise `exc_info` even in a first call, where it has no headers to replace.
        self._write_to_server = self._start_response(self._status, headers, exc_info if self._stage is _Stage.STARTED else None)

    def _write(self, chunk: bytes) -> None:
        self._finish()
        self._start()
        self._write_to_server(chunk)

    def __iter__(self) -> Iterator[bytes]:
        chunks = self._chunks or self._in_body(lambda: iter(self._body))
        chunk = self._first_chunk
        if chunk is None:
            chunk = self._in_body(lambda: next(chunks, None))
        self._start()
        missing_bytes = self._length
        while chunk is not None:
            if missing_bytes is not None and (missing_bytes := missing_bytes - len(chunk)) <= 0:
                # The body's block ends before the last byte is sent. A client would ignore the chunks beyond the declared length.
                while self._in_body(open_transaction) not in (None, self._outer) and self._in_body(lambda: next(chunks, None)) is not None:
                    pass
            yield chunk
            chunk = self._in_body(lambda: next(chunks, None))

    def close(self) -> None:
        if (close := getattr(self._body, "close", None)) is not None:
            self._in_body(close)

    def _in_body[T](self, step: Callable[[], T]) -> T:
        if self._vote is None or self._transaction.joined is None:
            return step()
        outer, joined = current.get(), self._transaction.joined._object
        joined._life.set_responding(True)
        current.set(self._current)
        try:
            return step()
        finally:
            self._current = current.get()
            joined._life.set_responding(False)
            current.set(outer)
