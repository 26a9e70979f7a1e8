"""The HTTP endpoints of a node: /health (it works), /ready (it serves: a leader is known, applied caught up), /metrics (Prometheus).

/health is for whoever restarts a node: it answers 503 only where nothing but a restart can help. /ready is for whoever sends it clients.

Metrics are plain ints on the objects that count; they are read here, when asked, and cost the hot path nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import accumulate
from typing import cast

from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from quorate.cluster.admin.guard import METRICS, PROBES, HttpGuard, NotAllowed
from quorate.cluster.admin.samples import Distribution, Sample
from quorate.cluster.tls.listening import Port
from quorate.cluster.tls.node import Listening, listen
from quorate.cluster.wire.errors import BadRequest, Forbidden, QuorateError, TooLarge
from quorate.cluster.wire.tcp import descriptor, hosts_to_listen_on, join_address, split_address

PATHS = (*PROBES, METRICS)
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
CHALLENGE = {"WWW-Authenticate": 'Basic realm="quorate", charset="UTF-8"'}
IDLE_S_MAX = 75.0
"""Of a connection, which anybody can open. Load balancers commonly keep theirs for 60 s, and should be the first to close them."""

FAMILIES = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}
REFUSED = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n"


class _Samples(Collector):
    """Turns a node's samples into Prometheus families at the moment of a scrape."""

    def __init__(self, samples: Callable[[], Iterable[Sample]]) -> None:
        self._samples = samples

    def collect(self) -> Iterator[Metric]:
        families: dict[str, Metric] = {}
        for name, kind, text, labels, value in self._samples():
            family = families.get(name)
            if family is None:
                family = families[name] = FAMILIES[kind](name, text, labels=tuple(labels))
            if isinstance(value, Distribution):
                assert isinstance(family, HistogramMetricFamily), family
                bounds = [*map(floatToGoString, value.bounds), "+Inf"]
                family.add_metric(tuple(labels.values()), list(zip(bounds, accumulate(value.counts), strict=True)), value.sum)
            else:
                assert isinstance(family, CounterMetricFamily | GaugeMetricFamily), family
                family.add_metric(tuple(labels.values()), value)
        yield from families.values()


def exposition(samples: Callable[[], Iterable[Sample]]) -> bytes:
    """The answer to a scrape."""
    registry = CollectorRegistry()
    registry.register(_Samples(samples))
    return generate_latest(registry)


class AdminServer:
    """The HTTP listener of one node."""

    def __init__(
        self,
        health: Callable[[], tuple[bool, str]],
        ready: Callable[[], tuple[bool, str]],
        samples: Callable[[], Iterable[Sample]],
        *,
        routes: Iterable[web.RouteDef] = (),
        refusal: Callable[[int], str] = lambda descriptor: "",
        guard: HttpGuard | None = None,
    ) -> None:
        """`health` and `ready` give the answer and its reason; an empty reason where there is nothing to say.
        `routes` are served besides. `refusal` says why the connection of this socket cannot be accepted; empty if it can."""
        self._refusal = refusal
        self._guard = guard or HttpGuard()
        self._server: Listening | None = None
        self._health = health
        self._ready = ready
        self._samples = samples
        application = web.Application(middlewares=[self._guarded])
        own = map(web.get, PATHS, (self._is_healthy, self._is_ready, self._metrics))
        self._paths = {added.resource: route.path for route in (*own, *routes) for added in route.register(application.router)}
        self._runner = web.AppRunner(application, access_log=None, handle_signals=False, keepalive_timeout=IDLE_S_MAX)
        self.address = ""

    async def listen(self, address: str, *, backlog: int = 100) -> None:
        host, port = split_address(address)
        await self._runner.setup()
        assert self._runner.server is not None
        serve = self._runner.server
        served = Port(lambda: _Accepted(serve, self._refusal), self._refusal)
        self._server = await listen(served, await hosts_to_listen_on(host), port, tls=self._guard.tls, backlog=backlog)
        self.address = join_address(*self._server.sockets[0].getsockname()[:2])

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await self._runner.cleanup()

    async def _is_healthy(self, request: web.Request) -> web.Response:
        alive, detail = self._health()
        return web.json_response(
            {"alive": alive} | ({"detail": detail} if detail and not self._guard.requires_users else {}), status=200 if alive else 503
        )

    async def _is_ready(self, request: web.Request) -> web.Response:
        ready, detail = self._ready()
        return web.json_response({"ready": ready, "detail": "" if self._guard.requires_users else detail}, status=200 if ready else 503)

    async def _metrics(self, request: web.Request) -> web.Response:
        return web.Response(body=exposition(self._samples), headers={"Content-Type": METRICS_TYPE})

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
        """Errors become JSON: with 400 where the caller has to ask otherwise, 503 where another node or time may do."""
        try:
            resource = request.match_info.route.resource
            await self._guard.check(request, None if resource is None else self._paths[resource])
            return await handler(request)
        except NotAllowed as refusal:
            return error_response(refusal.status, "NotAllowed", str(refusal))
        except QuorateError as error:
            status = 400 if isinstance(error, BadRequest | TooLarge) else 403 if isinstance(error, Forbidden) else 503
            return error_response(status, error.code, error.message, definite=error.definite)


def error_response(status: int, code: str, message: str, *, definite: bool = True) -> web.Response:
    body = {"error": {"code": code, "message": message, "definite": definite}}
    return web.json_response(body, status=status, headers=CHALLENGE if status == 401 else None)


class _Accepted(asyncio.Protocol):
    """A connection that has just been accepted. It is refused, or given to aiohttp."""

    def __init__(self, serve: Callable[[], asyncio.Protocol], refusal: Callable[[int], str]) -> None:
        self._serve = serve
        self._refusal = refusal

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if reason := self._refusal(descriptor(transport)):
            # A cast, not a check: the TCP transports of uvloop are no subclasses of asyncio's.
            open_transport = cast(asyncio.Transport, transport)
            open_transport.write(REFUSED + reason.encode())
            open_transport.close()
            return
        protocol = self._serve()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
