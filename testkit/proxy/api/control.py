"""The proxy's control API, which uses JSON over HTTP.

The routes are PUT and GET /faults, POST /heal, POST /probe, GET /links, GET /ports, GET /nodes, GET /events (server-sent events), PUT, GET
and DELETE /frames, GET /metrics and POST /calibrate. The Toxiproxy routes are in toxiproxy.py.

An error response has the body {"error": {"code", "message"}} and the status 400 (invalid request), 403 (sent by another site), 404 (not
found), 429 (limit reached) or 503 (unavailable).
"""

import asyncio
import json
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import asdict

from aiohttp import web
from pydantic import ValidationError

from quorate.cluster.client.probe import identity
from quorate.cluster.http.exposition import METRICS_TYPE, exposition
from quorate.cluster.http.guard import HttpGuard, NotAllowed
from quorate.cluster.wire.tcp import hosts_to_listen_on, join_address, split_address
from quorate.errors import BadRequest, Overloaded, QuorateError
from quorate.testkit.proxy.api.payloads import CalibrationPayload, HealPayload, TapPayload, TransactionPayload, explain
from quorate.testkit.proxy.api.toxics import Toxics
from quorate.testkit.proxy.api.toxiproxy import Toxiproxy
from quorate.testkit.proxy.api.views import link_view, period_view, ports_view, samples, transaction_view
from quorate.testkit.proxy.calibration import Calibration, calibrate
from quorate.testkit.proxy.network import ProxyNetwork
from quorate.testkit.proxy.probe import probe_all
from quorate.testkit.proxy.selectors import Selection, find_leader
from quorate.testkit.proxy.tap import FrameRecord
from quorate.testkit.proxy.transactions import FaultTransactions, UnknownTransaction

KEEP_ALIVE_S = 15.0
"""The interval between keep-alive comments, which stop clients and intermediate proxies from closing the event stream."""
DIGITS_MAX = 19
"""The maximum number of digits in an integer query parameter. It is enough for any 64-bit integer."""
IDENTIFY_S = 2.0
"""The time limit for identifying a node, including the name lookup, which can be slow for a stopped container."""
BODY_BYTES_MAX = 1 << 20

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Control:
    def __init__(self, network: ProxyNetwork, *, hosts: Collection[str] = (), insecure: bool = False) -> None:
        self.network = network
        clients = {name: node.client for name, node in network.nodes.items()}
        self.transactions = FaultTransactions(network, lambda: find_leader(clients))
        self.toxiproxy = Toxiproxy(network, Toxics(network), insecure=insecure)
        self._own_hosts = {socket.gethostname().lower()}
        self._guard = HttpGuard(hosts, lambda: self._own_hosts, hosts_setting="`hosts` in the proxy's configuration")
        self.calibration: Calibration | None = None
        self._calibrating = asyncio.Lock()
        application = web.Application(middlewares=[_errors, self._guarded], client_max_size=BODY_BYTES_MAX)
        router = application.router
        router.add_put("/faults", self._put)
        router.add_get("/faults", self._faults)
        router.add_get("/faults/history", self._history)
        router.add_post("/heal", self._heal)
        router.add_post("/probe", self._probe)
        router.add_get("/links", self._links)
        router.add_get("/ports", self._ports)
        router.add_get("/nodes", self._nodes)
        router.add_get("/events", self._events)
        router.add_put("/frames", self._tap)
        router.add_get("/frames", self._frames)
        router.add_delete("/frames", self._untap)
        router.add_get("/metrics", self._metrics)
        router.add_post("/calibrate", self._calibrate)
        self.toxiproxy.add_to(router)
        self._runner = web.AppRunner(application, access_log=None, handle_signals=False, shutdown_timeout=1.0)
        self.address = ""

    async def listen(self, address: str) -> None:
        await self._runner.setup()
        host, port = split_address(address)
        self._own_hosts.add(host.lower())
        for own in await hosts_to_listen_on(host):
            await web.TCPSite(self._runner, own, port).start()
        self.address = join_address(*self._runner.addresses[0][:2])

    async def stop(self) -> None:
        await self._runner.cleanup()
        await self.toxiproxy.stop()

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        # Unlike a node, the proxy accepts any content type, because Toxiproxy's clients and `curl -d` do not declare JSON.
        self._guard.check_site(request)
        return await handler(request)

    async def _put(self, request: web.Request) -> web.Response:
        payload = TransactionPayload.model_validate_json(await request.read())
        made, taken = await self.transactions.put(payload)
        return web.json_response(transaction_view(made, self.network) | {"took_over": taken})

    async def _faults(self, request: web.Request) -> web.Response:
        return web.json_response([transaction_view(each, self.network) for each in self.transactions.active.values()])

    async def _history(self, request: web.Request) -> web.Response:
        periods = [*self.transactions.past, *((each, None) for each in self.transactions.active.values())]
        return web.json_response([period_view(transaction, ended_ns, self.network) for transaction, ended_ns in periods])

    async def _heal(self, request: web.Request) -> web.Response:
        """Removes one set of faults (a `FaultTransaction`), or all faults. Unless the request's `verify` field is false, this handler then
        checks that traffic can pass through every link that has no fault.
        """
        payload = HealPayload.model_validate_json(await request.read() or b"{}")
        ended = await self.transactions.heal(payload.id)
        if payload.id is None:
            await self.toxiproxy.reset()
        answer: dict[str, object] = {"transactions": ended, "effects": {id: self.transactions.effects_of(id) for id in ended}}
        return web.json_response(answer | await self._probe_ports() if payload.verify else answer)

    async def _probe(self, request: web.Request) -> web.Response:
        return web.json_response(await self._probe_ports())

    async def _probe_ports(self) -> dict[str, object]:
        ports = list(self.network.ports.values())
        open_ports = [port for port in ports if port.forward.is_open and port.backward.is_open]
        still = {port.name: port.forward.by or port.backward.by or "toxics" for port in ports if port not in open_ports}
        probed = await probe_all(open_ports)
        return {
            "healed": not still and all(each.open for each in probed),
            "still_faulty": still,
            "probes": [asdict(each) for each in probed],
        }

    async def _links(self, request: web.Request) -> web.Response:
        calibration = asdict(self.calibration) if self.calibration is not None else None
        return web.json_response({"links": [link_view(link) for link in self.network.links.values()], "calibration": calibration})

    async def _ports(self, request: web.Request) -> web.Response:
        return web.json_response(ports_view(self.network))

    async def _nodes(self, request: web.Request) -> web.Response:
        """Lists the nodes with their storage IDs, by which a caller can tell whose proxy this is. An unknown ID is empty."""

        async def describe(name: str, address: str) -> dict[str, object]:
            with suppress(QuorateError, TimeoutError):
                if address:
                    reply = await asyncio.wait_for(asyncio.to_thread(identity, address), IDENTIFY_S)
                    return {"node": name, "storage": reply.get("storage", "")}
            return {"node": name, "storage": ""}

        return web.json_response(await asyncio.gather(*(describe(name, node.client) for name, node in self.network.nodes.items())))

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Streams new events. With `?since=NUMBER` or a Last-Event-ID header, the stream starts after that event. `since=0` replays all
        retained events.
        """
        asked = request.query.get("since", request.headers.get("Last-Event-ID", ""))
        if asked and not (asked.isdecimal() and len(asked) <= DIGITS_MAX):
            raise BadRequest(f'the "since" parameter or Last-Event-ID header must be an event number, got {asked!r:.40}')
        number = int(asked) if asked else self.network.events.count
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})
        await response.prepare(request)
        batches = self.network.events.follow(number)
        waiting = asyncio.ensure_future(anext(batches))
        try:
            # A closed connection is detected at the next write.
            with suppress(ConnectionError):
                while True:
                    done, _ = await asyncio.wait({waiting}, timeout=KEEP_ALIVE_S)
                    if not done:
                        await response.write(b": still here\n\n")
                        continue
                    lines = [f"id: {each['number']}\nevent: {each['event']}\ndata: {json.dumps(each)}\n\n" for each in waiting.result()]
                    waiting = asyncio.ensure_future(anext(batches))
                    await response.write("".join(lines).encode())
        finally:
            waiting.cancel()
        return response

    async def _tap(self, request: web.Request) -> web.Response:
        """Starts recording the delivery of each frame, and discards any earlier records."""
        payload = TapPayload.model_validate_json(await request.read() or b"{}")
        network = self.network
        chosen = Selection(tuple(network.nodes), tuple(network.links), network.seed, leader=None).all_links(payload.links)
        network.tap(chosen, payload.keep)
        return web.json_response({"keep": payload.keep, "links": [network.links[pair].name for pair in chosen]})

    async def _untap(self, request: web.Request) -> web.Response:
        self.network.untap()
        return web.json_response({})

    async def _frames(self, request: web.Request) -> web.Response:
        """Returns the frames that were sent in the time range given by the query parameters `from_ns` and `until_ns`. Both times use the
        same clock as `now_ns`.
        """
        tapped = self.network.tapped
        if tapped is None:
            raise BadRequest("frames are not being recorded; start recording with PUT /frames")
        bounds = [request.query.get("from_ns", "0"), request.query.get("until_ns", str(self.network.timing.now_ns()))]
        if not all(bound.isdecimal() and len(bound) <= DIGITS_MAX for bound in bounds):
            raise BadRequest(
                '"from_ns" and "until_ns" must be non-negative integers '
                f"(nanoseconds on this machine's boot clock), got {' and '.join(bounds)!r:.80}"
            )
        records = tapped.records(*map(int, bounds))
        return web.json_response(
            {"now_ns": self.network.timing.now_ns(), "missed": tapped.missed, "columns": FrameRecord._fields, "frames": records}
        )

    async def _metrics(self, request: web.Request) -> web.Response:
        text = exposition(samples(self.network, len(self.transactions.active)))
        return web.Response(body=text, headers={"Content-Type": METRICS_TYPE})

    async def _calibrate(self, request: web.Request) -> web.Response:
        payload = CalibrationPayload.model_validate_json(await request.read() or b"{}")
        async with self._calibrating:
            self.calibration = await calibrate(self.network.timing, payload.rounds, payload.frame_bytes)
        return web.json_response(asdict(self.calibration))


@web.middleware
async def _errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except ValidationError as problem:
        return _failure(400, "BadRequest", explain(problem))
    except NotAllowed as refusal:
        return _failure(refusal.status, "NotAllowed", str(refusal))
    except UnknownTransaction as error:
        return _failure(404, error.code, error.message)
    except BadRequest as error:
        return _failure(400, error.code, error.message)
    except QuorateError as error:
        return _failure(429 if isinstance(error, Overloaded) else 503, error.code, error.message)


def _failure(status: int, code: str, message: str) -> web.Response:
    return web.json_response({"error": {"code": code, "message": message}}, status=status)
