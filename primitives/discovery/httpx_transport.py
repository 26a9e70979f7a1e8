"""A transport for httpx that sends the requests for one host to the instances of a service.

The `Host` header and certificate verification still use the host name in the original URL. Requests for other hosts are sent unchanged.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import ExitStack

import httpx

from quorate.cluster.wire.tcp import split_address
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.retries import IDEMPOTENT, RETRYABLE_STATUSES, RetryableResponse, record_status


class ResponseBody(httpx.AsyncByteStream):
    """The body of a response. The call counts as in flight until the body is closed."""

    def __init__(self, body: httpx.AsyncByteStream, held: ExitStack) -> None:
        self._body = body
        self._held = held

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with ExitStack() as failing:
            failing.push(self._held)
            async for part in self._body:
                yield part
            failing.pop_all()

    async def aclose(self) -> None:
        with self._held:
            await self._body.aclose()


class PoolPerLoop(httpx.AsyncBaseTransport):
    """An httpx transport that keeps one connection pool per event loop, because a connection cannot be shared between event loops."""

    def __init__(self) -> None:
        self._tls = httpx.create_ssl_context()  # The context is created here, because loading the certificates would block an event loop.
        self._pools: dict[asyncio.AbstractEventLoop, tuple[httpx.AsyncHTTPTransport, AsyncGenerator[None]]] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        loop = asyncio.get_running_loop()
        if loop not in self._pools:
            await anext(self._open(loop))
        return await self._pools[loop][0].handle_async_request(request)

    async def aclose(self) -> None:
        if (opened := self._pools.get(asyncio.get_running_loop())) is not None:
            await opened[1].aclose()

    def _open(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        """Creates the loop's connection pool, and returns a generator that closes the pool when the generator is closed.

        An event loop closes its suspended generators when it shuts down.
        """
        pool = httpx.AsyncHTTPTransport(verify=self._tls)

        async def own() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                del self._pools[loop]
                await pool.aclose()

        self._pools[loop] = pool, (owner := own())
        return owner


class ServiceTransport(httpx.AsyncBaseTransport):
    """The httpx transport that `ServiceClient.httpx` returns. It routes requests for the service's name to the service's instances."""

    def __init__(self, name: str, call_held: Callable[..., Awaitable[httpx.Response]], transport: httpx.AsyncBaseTransport | None) -> None:
        self._name = name
        self._call_held = call_held
        self._transport = transport or PoolPerLoop()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if request.url.host != self._name:
            return await self._transport.handle_async_request(request)
        discarded: list[httpx.Response] = []

        async def close_discarded() -> None:
            """Closes the discarded responses, each of which holds a connection."""
            while discarded:
                await discarded.pop().aclose()

        async def send(instance: Instance, held: ExitStack) -> httpx.Response:
            await close_discarded()
            response = await self._transport.handle_async_request(request_to(instance, request))
            record_status(held, response.status_code)
            if response.status_code in RETRYABLE_STATUSES:
                discarded.append(response)
                raise RetryableResponse(response.status_code)
            if not response.is_closed:
                assert isinstance(response.stream, httpx.AsyncByteStream), response
                response.stream = ResponseBody(response.stream, held.pop_all())
            return response

        try:
            return await self._call_held(send, idempotent=is_repeatable(request))
        except RetryableResponse:
            return discarded.pop()
        except BaseException:  # The call ended during the backoff before its next attempt.
            await close_discarded()
            raise

    async def aclose(self) -> None:
        await self._transport.aclose()


def is_repeatable(request: httpx.Request) -> bool:
    """Returns True if the request may be sent again. A streamed request body cannot be sent twice."""
    return request.method in IDEMPOTENT and isinstance(request.stream, httpx.ByteStream)


def request_to(instance: Instance, request: httpx.Request) -> httpx.Request:
    host, port = split_address(instance.address)
    url = request.url.copy_with(host=host, port=port)
    extensions = {"sni_hostname": request.url.host, **request.extensions}
    return httpx.Request(request.method, url, headers=request.headers, stream=request.stream, extensions=extensions)
