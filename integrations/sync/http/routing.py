"""Sends an HTTP request to the instances of a service from the calling thread, for any HTTP client library.

Invariant: every response is either returned to the caller or closed, even if it arrives after its attempt has timed out.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Protocol

from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.retries import RETRYABLE_STATUSES, RetryableResponse, record_status
from quorate.primitives.discovery.service import ServiceClient
from quorate.sync.bridge.calls import call_in_thread, run
from quorate.sync.bridge.wrappers import Wrapper

SOCKET_MARGIN_S = 0.02
"""The time that is added to socket timeouts, so that the service's timeout expires first and the caller gets its TimeoutError."""


class Response(Protocol):
    @property
    def status_code(self) -> int: ...

    def close(self) -> None: ...


class Router:
    """Chooses the instance and the socket timeout for each attempt of a request."""

    def __init__(self, service: Wrapper[ServiceClient]) -> None:
        self._service = service
        self.name = service._inner.name

    def send[R: Response](self, send_to: Callable[[Instance, float | None], R], *, idempotent: bool) -> tuple[R, ExitStack]:
        """Calls `send_to` for each attempt, with an instance and the maximum socket timeout in seconds.

        Returns the final response, and a stack that keeps the call in flight until the caller closes it.
        """
        service = self._service._inner
        started_ms = service._timing.now_ms()
        unclaimed: list[R] = []

        def close_unclaimed() -> None:
            while unclaimed:
                unclaimed.pop().close()

        def send_in_thread(instance: Instance) -> int:
            close_unclaimed()
            elapsed_s = (service._timing.now_ms() - started_ms) / 1000
            limit_s = shorter(service._attempt_timeout, None if service._timeout is None else max(0, service._timeout - elapsed_s))
            unclaimed.append(response := send_to(instance, None if limit_s is None else limit_s + SOCKET_MARGIN_S))
            return response.status_code

        async def attempt(instance: Instance, held: ExitStack) -> ExitStack:
            status = await call_in_thread(partial(send_in_thread, instance))
            record_status(held, status)
            if status in RETRYABLE_STATUSES:
                raise RetryableResponse(status)
            return held.pop_all()

        async def call() -> ExitStack:
            nonlocal started_ms
            await service._follow()  # The service's timeout does not include the first discovery of its instances.
            started_ms = service._timing.now_ms()
            return await service.call_held(attempt, idempotent=idempotent)

        try:
            held = run(call, undo=ExitStack.close)
        except RetryableResponse:
            held = ExitStack()
        except BaseException:
            close_unclaimed()
            raise
        return unclaimed.pop(), held


def shorter(first_s: float | None, second_s: float | None) -> float | None:
    """Returns the shorter of two timeouts, where None means no timeout."""
    return min((each for each in (first_s, second_s) if each is not None), default=None)
