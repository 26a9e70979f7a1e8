"""The HTTP client with which a node calls services.

Invariant: redirects are not followed and no cookies are kept, so a request reaches only the URL that its caller has checked.
"""

import asyncio
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import NamedTuple

lazy from aiohappyeyeballs import AddrInfoType
lazy from aiohttp import ClientError, ClientSession, ClientTimeout, DummyCookieJar, StreamReader, TCPConnector
lazy from yarl import URL

from quorate.cluster.wire.tcp import keep_alive
from quorate.errors import QuorateError
from quorate.transactions.model.header import HEADER
lazy from quorate.cluster.security.tls.contexts import FileReloader, TlsFiles

CALLS_MAX = 64
"""The maximum number of concurrent calls to one service, so that a slow service cannot exhaust this node's resources."""
CONNECT_TIMEOUT_S = 10.0
"""The time for a connection to be accepted. TCP keepalive notices a host that fails later, however long the call may take."""
RESPONSE_BYTES_MAX = 500
"""The maximum number of bytes that are kept of a response body, for use in error messages."""
MODULES = ("aiohttp", "quorate.transactions.node.node_log")
"""What the calls and their reports need. A thread imports them, because that would block a serving node for a tenth of a second."""


class HttpRequest(NamedTuple):
    service: str
    method: str
    url: URL | str
    headers: Mapping[str, str]
    body: bytes
    timeout_s: float
    words: Sequence[bytes] = ()
    """The words to look for in the whole body of the response."""


class HttpResponse(NamedTuple):
    status: int
    text: str
    """The beginning of the body."""
    vote: str | None = None
    """The `Quorate-Transaction` header."""
    words: frozenset[bytes] = frozenset()


class NoResponse(Exception):
    """The service may or may not have received the request."""


class HttpClient:
    """`start` runs a task until the node stops. With `tls`, the client trusts the cluster's CA and presents the node's certificate."""

    def __init__(self, start: Callable[[Coroutine[object, object, None]], object], tls: Callable[[], TlsFiles | None]) -> None:
        self._start = start
        self._tls_files = tls
        self._tls: FileReloader[ssl.SSLContext] | None = None
        self._session: ClientSession | None = None
        self._limits: defaultdict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, CALLS_MAX))
        self._opening = asyncio.Lock()

    async def open(self) -> None:
        """Prepares the client, unless that has been done."""
        if self._session is not None:
            return
        async with self._opening:
            if self._session is None:
                await asyncio.to_thread(lambda: list(map(import_module, MODULES)))
                if (files := self._tls_files()) is not None:
                    self._tls = FileReloader(files, lambda each: each.load_into(ssl.create_default_context()))
                # Each service is limited by its semaphore. aiohttp's limit of 100 connections is shared, so slow services would use it up.
                connector = TCPConnector(limit=0, socket_factory=_new_socket)
                timeout = ClientTimeout(sock_connect=CONNECT_TIMEOUT_S)
                self._session = ClientSession(connector=connector, timeout=timeout, cookie_jar=DummyCookieJar())
                self._start(_close_at_stop(self._session))

    async def send(self, request: HttpRequest) -> HttpResponse:
        """Sends a request once. The client must have been opened. Raises NoResponse."""
        assert self._session is not None
        context: ssl.SSLContext | bool = self._tls.current() if self._tls else True
        timeout = None
        try:
            async with (
                self._limits[request.service],
                asyncio.timeout(request.timeout_s) as timeout,
                self._session.request(
                    request.method, request.url, data=request.body or None, headers=request.headers, allow_redirects=False, ssl=context
                ) as response,
            ):
                head, words = await _scan(response.content, request.words)
                return HttpResponse(response.status, head.decode("utf-8", "replace").strip(), response.headers.get(HEADER), words)
        except (ClientError, OSError, QuorateError) as error:
            if timeout is not None and timeout.expired():
                raise NoResponse(f"service {request.service} did not respond within {request.timeout_s:.3g} s") from None
            # The text of other errors can contain the URL, whose query may be secret.
            cause = error if isinstance(error, OSError | QuorateError) and not isinstance(error, TimeoutError) else type(error).__name__
            raise NoResponse(f"service {request.service} cannot be reached: {cause}") from None


async def _scan(body: StreamReader, words: Sequence[bytes]) -> tuple[bytes, frozenset[bytes]]:
    """Returns the beginning of a body, and the words that occur anywhere in it. The memory that this takes does not depend on its size."""
    head = window = b""
    found = frozenset[bytes]()
    while (words or len(head) < RESPONSE_BYTES_MAX) and (chunk := await body.readany()):
        head += chunk[: RESPONSE_BYTES_MAX - len(head)]
        window = window[-RESPONSE_BYTES_MAX:] + chunk
        found = found.union(word for word in words if word in window)
    return head, found


def _new_socket(address: AddrInfoType) -> socket.socket:
    connection = socket.socket(*address[:3])
    keep_alive(connection)
    return connection


async def _close_at_stop(session: ClientSession) -> None:
    async with session:
        await asyncio.Event().wait()
