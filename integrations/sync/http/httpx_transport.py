"""A transport for `httpx.Client` that sends the requests for one host to the instances of a service.

The `Host` header and certificate verification still use the host name in the original URL. Requests for other hosts are sent unchanged.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import httpx

from quorate.errors import BadRequest
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.httpx_transport import is_repeatable, request_to
from quorate.sync.bridge.wrappers import Wrapper
from quorate.sync.http.routing import Router, shorter

TIMEOUT_PHASES = ("pool", "connect", "write", "read")
"""The keys of httpx's `timeout` extension."""


class ResponseBody(httpx.SyncByteStream):
    """The body of a response. The call counts as in flight until the body is closed."""

    def __init__(self, body: httpx.SyncByteStream, held: ExitStack) -> None:
        self._body = body
        self._held = held

    def __iter__(self) -> Iterator[bytes]:
        with ExitStack() as failing:
            failing.push(self._held)
            yield from self._body
            failing.pop_all()

    def close(self) -> None:
        with self._held:
            self._body.close()


class ServiceTransport(httpx.BaseTransport):
    """The transport that `ServiceClient.httpx` returns. It routes requests for the service's name to the service's instances."""

    def __init__(self, router: Router, transport: httpx.BaseTransport | Callable[[], httpx.BaseTransport] | None) -> None:
        self._router = router
        self._is_used = False
        if transport is None:
            transport = partial(httpx.HTTPTransport, verify=httpx.create_ssl_context())
        self._transport = Wrapper(partial(self._transport_for_this_process, transport))

    def _transport_for_this_process(self, given: httpx.BaseTransport | Callable[[], httpx.BaseTransport]) -> httpx.BaseTransport:
        if self._is_used and not callable(given):
            raise BadRequest(
                f"the transport that was passed to {self._router.name}'s httpx() was used before fork(), so its connections belong to the "
                "parent process; pass a function that creates the transport, such as `lambda: httpx.HTTPTransport(...)`"
            )
        transport: object = given() if callable(given) else given
        if not isinstance(transport, httpx.BaseTransport):
            raise BadRequest(f"transport must be a synchronous transport such as httpx.HTTPTransport, got {transport!r:.80}")
        return transport

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        transport = self._transport._inner
        self._is_used = True
        if request.url.host != self._router.name:
            return transport.handle_request(request)

        def send_to(instance: Instance, limit_s: float | None) -> httpx.Response:
            routed = request_to(instance, request)
            own = {phase: request.extensions.get("timeout", {}).get(phase) for phase in TIMEOUT_PHASES}
            timeouts = {phase: shorter(timeout_s, limit_s) for phase, timeout_s in own.items()}
            routed.extensions = {**routed.extensions, "timeout": timeouts}
            response = transport.handle_request(routed)
            timeouts.update(own)  # The service's timeouts end with the headers. httpcore looks up the read timeout again for the body.
            return response

        response, held = self._router.send(send_to, idempotent=is_repeatable(request))
        if response.is_closed:
            held.close()
        else:
            assert isinstance(response.stream, httpx.SyncByteStream), response
            response.stream = ResponseBody(response.stream, held)
        return response

    def close(self) -> None:
        if not self._transport._runtime.is_inherited:
            self._transport._inner.close()
