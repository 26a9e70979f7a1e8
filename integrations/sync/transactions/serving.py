"""Serves one HTTP request in its caller's transaction, for the WSGI middleware and for the middleware of any web framework.

Invariants:

- A response starts only after every `begin` and `session` block of its request has ended. It therefore never reports success for work that
  can still fail to commit, and the vote never prepares a session that is still in use.
- No block outlives its request, because the server reuses the thread.
"""

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import Protocol, Self

from quorate import tracing
from quorate.errors import BadRequest
from quorate.sync.bridge.calls import shared_channel
from quorate.sync.transactions.transaction import JoinedTransaction
from quorate.transactions.model.errors import RolledBack

STILL_OPEN = (
    "a `coordinator.begin()` or `session()` block was still open when the response started, so its work was rolled back; end the block "
    "before the view returns, and let a streaming body open a block of its own"
)


class CanJoin(Protocol):
    """The part of `Coordinator` that the middlewares need."""

    def join(self, header: str) -> JoinedTransaction: ...


class RequestTransaction:
    """The transactional work of one request. Enter it around the application, and call `finish` before the response starts.

    `header` is the request's `Quorate-Transaction` header, or None. The constructor raises BadRequest if it is invalid. `headers` has
    the names and values of all its headers, from which a joined request gets its trace baggage.

    Example:
        ```python
        with RequestTransaction(coordinator, request.headers.get(HEADER)) as transaction:
            response = get_response(request)
            if (vote := transaction.finish(response.status_code)) is not None:
                response.headers[HEADER] = vote
        ```
    """

    def __init__(self, coordinator: CanJoin, header: str | None, headers: Iterable[tuple[str, str]] = ()) -> None:
        self._headers = headers
        self.joined = None if header is None else coordinator.join(header)

    def __enter__(self) -> Self:
        self._stack = ExitStack()
        if self.joined is not None:
            with ExitStack() as entering:
                entering.enter_context(tracing.request_baggage(self._headers))
                entering.enter_context(self.joined)
                self._stack = entering.pop_all()
        self._blocks = shared_channel().blocks
        self._outer_count = len(self._blocks)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            for block in reversed(self._blocks[self._outer_count :]):
                with suppress(Exception):  # The request has already failed with an error of its own.
                    block.exit(error or BadRequest(STILL_OPEN))
        finally:
            self._stack.__exit__(kind, error, trace)

    def finish(self, status: int, error: BaseException | None = None) -> str | None:
        """Returns the vote for the response header, or None if the request has no transaction.

        The vote is no if the application reports an `error`, or if the status is 5xx. Frameworks turn an unhandled exception into such a
        response before any middleware sees it, and the request's work may be only half done.

        Raises BadRequest if the application has left a block open.
        """
        if len(self._blocks) > self._outer_count:
            raise BadRequest(STILL_OPEN)
        if self.joined is None:
            return None
        if error is not None or status >= 500:
            self.joined._inner.fail(error or RolledBack(f"the response has status {status}"))
        return self.joined.vote()
