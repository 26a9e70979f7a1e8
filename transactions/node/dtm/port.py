"""The HTTP server on dtm's port. It applies the checks of the node's HTTP port, and reports errors as dtm does."""

from dataclasses import replace

from aiohttp import web

from quorate.cluster.http.application import status_of
from quorate.cluster.http.guard import PROBES, NotAllowed
from quorate.cluster.http.server import CLOSE_S, IDLE_S_MAX
from quorate.cluster.node.services import HostingNode, ServicePort
from quorate.cluster.wire.draining import wait_while
from quorate.errors import QuorateError
from quorate.transactions.node.dtm.api import DtmApi, unsupported
from quorate.transactions.node.permissions import PARTICIPANT, READER
from quorate.transactions.node.service import TransactionsService

NEEDS_TLS = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nthis port requires TLS; use https://\n"


class DtmPort:
    """`user` is the user of the requests that have no credentials."""

    def __init__(self, node: HostingNode, coordinator: TransactionsService, user: str) -> None:
        self._node = node
        self._guard = replace(node.http_guard, needs=lambda method, path: PARTICIPANT if method == "POST" else READER, default_user=user)
        self._api = DtmApi(node, coordinator.callbacks.allowed, coordinator.log, lambda: self.is_stopping)
        self._server = web.Server(self._serve, access_log=None, keepalive_timeout=IDLE_S_MAX)
        self.is_stopping = False
        self.request_count = 0

    def service_port(self) -> ServicePort:
        return ServicePort(self._server, lambda: len(self._server.connections), self._close, plaintext_response=NEEDS_TLS)

    async def _close(self) -> None:
        self._server.pre_shutdown()
        await self._server.shutdown(CLOSE_S)

    async def _serve(self, request: web.BaseRequest) -> web.Response:
        self.request_count += 1
        try:
            response = await self._respond(request)
        except NotAllowed as refusal:
            response = _error(refusal.status, str(refusal))
        except QuorateError as error:
            response = _error(status_of(error), error.message)
        except web.HTTPRequestEntityTooLarge:
            response = _error(413, f"a request must be at most {request.client_max_size} bytes; pass references to large data")
        finally:
            self.request_count -= 1
        if self.is_stopping:
            response.force_close()
        return response

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        if request.path in PROBES:
            is_good, _ = self._node.health() if request.path == "/health" else self._node.ready()
            return web.Response(status=200 if is_good and not self.is_stopping else 503)
        if (handler := self._api.routes.get((request.method, request.path))) is None:
            return _error(404, unsupported(request.path))
        if self._node.is_restarting:
            await wait_while(lambda: self._node.is_restarting)
        await self._guard.check(request, request.path)
        return await handler(request)


def _error(status: int, message: str) -> web.Response:
    """SDKs look for two words anywhere in a response, and a message can quote the caller's text."""
    return web.json_response({"message": message.replace("FAILURE", "failure").replace("ONGOING", "ongoing")}, status=status)
