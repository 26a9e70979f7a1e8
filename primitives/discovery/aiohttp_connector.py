"""A connector for aiohttp that sends the requests for one host to the instances of a service.

Each request takes a connection to the instance that the balancer chooses, and counts as in flight until it releases the connection. If a
connection attempt fails, another instance is tried. A connector cannot send a request twice, so a later timeout or broken connection counts
as a failure of the instance and propagates to the caller.

Relies on internals of aiohttp: a connection's protocol and callbacks, and its release while the request's exception is handled. After a
change: `AttributeError`; a different time of release is noticed only by the test. Tested by
tests/integration/primitives/resilience/test_http.py.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from copy import copy
from functools import partial

import aiohttp
from aiohttp.client import ClientTimeout
from aiohttp.client_reqrep import ClientRequest
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from quorate.clock import Timing
from quorate.cluster.wire.tcp import split_address
from quorate.loops import running_loop
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.retries import record_status
from quorate.primitives.endings import TimeoutMessage

INTERRUPTIONS = (TimeoutError, asyncio.CancelledError, aiohttp.ClientConnectionError, aiohttp.ClientPayloadError)
"""The exceptions that end a request early. Any other exception comes from the code that uses the response."""


class ServiceConnector(aiohttp.TCPConnector):
    """The aiohttp connector that `ServiceClient.aiohttp` returns. It routes requests for the service's name to the service's instances."""

    def __init__(
        self,
        name: str,
        call_held: Callable[..., Awaitable[Connection]],
        timing: Timing,
        timeout: float | None,
        attempt_timeout: float | None,
    ) -> None:
        super().__init__()
        self._name, self._call_held = name, call_held
        self._timing, self._timeout, self._attempt_timeout = timing, timeout, attempt_timeout

    async def connect(self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout) -> Connection:
        if req.url.host != self._name or req.proxy:
            return await super().connect(req, traces, timeout)
        connect = super().connect
        began_ms = self._timing.now_ms()

        async def connect_to(instance: Instance, held: ExitStack) -> Connection:
            host, port = split_address(instance.address)
            there = copy(req)  # The copy only supplies the address to connect to. The caller sends the original request.
            there.url = req.url.with_host(host).with_port(port)
            there.server_hostname = req.server_hostname or req.url.host
            limits = ((began_ms, self._timeout), (self._timing.now_ms(), self._attempt_timeout))
            connection = await connect(there, traces, timeout)
            for since_ms, seconds in limits:
                if seconds is not None:
                    message = TimeoutMessage(f"{self._name} at {instance} timed out after {seconds:g} s")
                    left_ms = max(0, since_ms + round(seconds * 1000) - self._timing.now_ms())
                    held.callback(self._timing.call_later(left_ms, partial(expire, req, connection, message)).cancel)
            held.callback(lambda: record_status(held, getattr(req.response, "status", None)))
            connection.add_callback(partial(end_call, req, held.pop_all(), sys.exception()))
            return connection

        return await self._call_held(connect_to, idempotent=True)


def expire(request: ClientRequest, connection: Connection, message: TimeoutMessage) -> None:
    """Fails a request with TimeoutError if its response has not begun. The timeouts of a `ServiceClient` do not cover reading the body,
    with either aiohttp or httpx.
    """
    if connection.protocol is not None and getattr(request.response, "status", None) is None:
        connection.protocol.set_exception(TimeoutError(message))


def end_call(request: ClientRequest, held: ExitStack, unrelated: BaseException | None) -> None:
    """Records the outcome of a request when its connection is released.

    aiohttp closes the connection while it is handling the request's exception, so `sys.exception()` is the only way for a connector to see
    that exception. `unrelated` is the exception, if any, that the caller was already handling when it made the request.
    """
    error = sys.exception()
    if isinstance(error, INTERRUPTIONS) and error is not unrelated:
        held.__exit__(type(error), error, error.__traceback__)
    elif getattr(request.response, "status", None) is None and (loop := running_loop()):
        loop.call_soon(held.close)  # aiohttp releases the connection of a short response before it stores the status.
    else:
        held.close()
