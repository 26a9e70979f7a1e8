"""The HTTP server of a node, which serves /health (liveness), /ready (readiness) and /metrics (Prometheus).

/health is meant for process supervisors. It returns 503 only if the node needs a restart. /ready is meant for load balancers. It succeeds
once the node has caught up with the leader of every group.

Importing aiohttp takes about a third of the CPU time of a node's startup, so the import is deferred. At first, this module handles simple
GET requests for /health and /ready without aiohttp. The first request of any other kind waits while a thread imports application.py. From
then on, the aiohttp application serves every new connection.
"""

import asyncio
import json
import re
from collections.abc import Callable, Iterable, Sequence
from http import HTTPStatus
from importlib import import_module
from typing import cast

import structlog
lazy from aiohttp.typedefs import Handler
lazy from aiohttp.web import AppRunner, Request, RouteDef, StreamResponse, middleware

from quorate.cluster.http.guard import METRICS, PROBES, HttpGuard
from quorate.cluster.http.samples import Sample
from quorate.cluster.security.tls.listening import Port
from quorate.cluster.security.tls.node import Listening, handshake_count, listen, stop_accepting
from quorate.cluster.wire.draining import GRACE_S, HANDSHAKES_S, wait_while
from quorate.cluster.wire.tcp import descriptor, hosts_to_listen_on, join_address, set_keepalive, split_address
lazy from quorate.cluster.http.application import make_application

PATHS = (*PROBES, METRICS)
NOT_LOADED = "the HTTP routes cannot be loaded"
IDLE_S_MAX = 75.0
"""The time after which an idle connection is closed. Without a limit, unauthenticated clients could hold connections open forever.

Load balancers commonly keep idle connections open for 60 s. This timeout is longer, so that the load balancer closes the connection first.
"""
CLOSE_S = 0.2
"""How long a closing server waits for a request before it cancels it. aiohttp can wait twice."""
LINE_BYTES_MAX = 16_384
"""The maximum length of an HTTP request line.

The key browser's URLs contain a key of up to 4 KiB, and percent-encoding uses up to three characters per byte.
"""
PLAIN_PROBE = re.compile(rb"GET (?P<path>/health|/ready) HTTP/1\.[01]\r\n(?:[^\r\n]+\r\n)*(?P<end>\r\n)?")
"""Matches a complete or partial GET request for /health or /ready, provided that the data ends at a line break."""
PLAIN_PROBE_BYTES_MAX = 4_096
"""The maximum size of a probe request that is handled without aiohttp. The limit is several times the size of a load balancer's request.

Longer requests are passed to aiohttp, which has its own limits.
"""

Probe = Callable[[], tuple[bool, str]]
"""A function that evaluates /health or /ready. It returns a pair: True if the check passed, and a reason that can be empty."""


class AdminServer:
    """The HTTP listener of one node."""

    def __init__(
        self,
        health: Probe,
        ready: Probe,
        samples: Callable[[], Iterable[Sample]],
        *,
        routes: Callable[[], Iterable[RouteDef]] = tuple,
        modules: Sequence[str] = (),
        refusal: Callable[[int], str] = lambda descriptor: "",
        guard: HttpGuard | None = None,
        is_restarting: Callable[[], bool] = bool,
    ) -> None:
        """Creates the server.

        `routes` returns additional routes. It is called after `modules` have been imported.

        `refusal` takes a socket's file descriptor. It returns the reason for refusing the connection, or an empty string to accept the
        connection. Requests for the additional routes wait while `is_restarting` returns True.
        """
        self._is_restarting = is_restarting
        self._refusal = refusal
        self._guard = guard or HttpGuard()
        self._server: Listening | None = None
        self._health = health
        self._ready = ready
        self._samples = samples
        self._routes = routes
        self._modules = ("quorate.cluster.http.application", *modules)
        self._runner: AppRunner | None = None
        self._loading: asyncio.Task[None] | None = None
        self._accepted: set[_AcceptedConnection] = set()
        """The open connections that have not been handed over to aiohttp."""
        self._request_count = 0
        self._is_draining = False
        self.address = ""

    async def listen(self, address: str, *, backlog: int = 100) -> None:
        host, port = split_address(address)
        served = Port(lambda: _AcceptedConnection(self), self._refusal)
        self._server = await listen(served, await hosts_to_listen_on(host), port, tls=self._guard.tls, backlog=backlog)
        self.address = join_address(*self._server.sockets[0].getsockname()[:2])

    async def stop_accepting(self) -> None:
        """Refuses new connections, and makes each further response the last one of its connection."""
        self._is_draining = True
        if self._server is not None:
            await stop_accepting(self._server, lambda: _AcceptedConnection(self))

    async def drain(self) -> None:
        """Closes the server as soon as no request is being handled."""
        await wait_while(lambda: self._loading or handshake_count(self._server), HANDSHAKES_S)
        await wait_while(self._has_connections, GRACE_S)
        await wait_while(lambda: self._request_count or self._loading)
        await self.close()

    def _has_connections(self) -> bool:
        handed_over = self._runner and self._runner.server and self._runner.server.connections
        return bool(self._accepted or handed_over)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for connection in list(self._accepted):
            connection.close()
        if self._loading is not None:
            self._loading.cancel()
            await asyncio.wait([self._loading])
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def start_application(self) -> None:
        """Builds the aiohttp application immediately. Modules that have not been imported yet are imported here, which blocks the event
        loop.
        """
        self._import_modules()

        @middleware
        async def counted(request: Request, handler: Handler) -> StreamResponse:
            self._request_count += 1
            try:
                if self._is_restarting() and request.path not in PATHS:
                    await wait_while(self._is_restarting)
                response = await handler(request)
            finally:
                self._request_count -= 1
            if self._is_draining:
                response.force_close()
            return response

        application = make_application(self._probe, self._samples, self._routes(), self._guard)
        application.middlewares.insert(0, counted)
        runner = AppRunner(
            application,
            access_log=None,
            handle_signals=False,
            keepalive_timeout=IDLE_S_MAX,
            max_line_size=LINE_BYTES_MAX,
            shutdown_timeout=CLOSE_S,
        )
        await runner.setup()
        self._runner = runner

    def _import_modules(self) -> None:
        for name in self._modules:
            import_module(name)

    def _serve_with_application(self, connection: _AcceptedConnection) -> None:
        if self._runner is not None:
            assert self._runner.server is not None
            connection.hand_over(self._runner.server())
        elif self._loading is None:
            self._loading = asyncio.create_task(self._load())

    async def _load(self) -> None:
        """Starts the aiohttp application and hands the waiting connections over to it.

        If the application fails to start, the waiting connections receive status 503, and the next request triggers another attempt.
        """
        try:
            await asyncio.to_thread(self._import_modules)
            await self.start_application()
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
            structlog.get_logger().error(NOT_LOADED, problem=problem)
            # The guard has not checked these callers, so details are hidden just as they are for the probes.
            shown = "see the node's log" if self._guard.requires_users else problem
            for connection in self._waiting():
                connection.refuse(f"{NOT_LOADED}: {shown}")
        else:
            for connection in self._waiting():
                self._serve_with_application(connection)
        finally:
            self._loading = None

    def _waiting(self) -> list[_AcceptedConnection]:
        return [connection for connection in self._accepted if connection.needs_application]

    def _probe(self, path: str) -> tuple[int, str]:
        """Returns the status code and the JSON body for one of the paths in PROBES."""
        is_good, body = self._is_healthy() if path == "/health" else self._is_ready()
        return 200 if is_good else 503, json.dumps(body)

    def _is_healthy(self) -> tuple[bool, dict[str, object]]:
        alive, detail = self._health()
        return alive, {"alive": alive, "detail": detail} if detail and not self._guard.requires_users else {"alive": alive}

    def _is_ready(self) -> tuple[bool, dict[str, object]]:
        ready, detail = self._ready()
        return ready, {"ready": ready, "detail": "" if self._guard.requires_users else detail}


class _AcceptedConnection(asyncio.Protocol):
    """A newly accepted connection. The server refuses it, responds directly to its probe request, or hands it over to aiohttp."""

    def __init__(self, server: AdminServer) -> None:
        self._server = server
        self._received = b""
        self._idle_timer: asyncio.TimerHandle | None = None
        self.needs_application = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's TCP transports are not subclasses of asyncio's, so this is a cast rather than a check.
        self._transport = cast(asyncio.Transport, transport)
        set_keepalive(transport)
        if reason := self._server._refusal(descriptor(transport)):
            self.refuse(reason)
        elif self._server._runner is not None:
            self._server._serve_with_application(self)
        else:
            self._server._accepted.add(self)
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S_MAX, self.close)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self.needs_application or self._transport.is_closing():  # TLS may still deliver data that it has already decrypted.
            return
        probe = PLAIN_PROBE.fullmatch(self._received) if len(self._received) <= PLAIN_PROBE_BYTES_MAX else None
        if probe is None:
            self.needs_application = True
            self._transport.pause_reading()
            self._server._serve_with_application(self)
        elif probe["end"]:
            status, body = self._server._probe(probe["path"].decode())
            self._respond(status, "application/json", body)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Switches the connection to `protocol`, and passes on the bytes that have already been read."""
        self._release()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if self.needs_application:
            self._transport.resume_reading()
            protocol.data_received(self._received)

    def refuse(self, reason: str) -> None:
        self._respond(HTTPStatus.SERVICE_UNAVAILABLE, "text/plain", reason)

    def close(self) -> None:
        self._release()
        self._transport.close()

    def _respond(self, status: int, content_type: str, text: str) -> None:
        body = text.encode()
        head = (
            f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}\r\nContent-Type: {content_type}; charset=utf-8\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        self._transport.write(head.encode() + body)
        self.close()

    def _release(self) -> None:
        self._server._accepted.discard(self)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
