"""An adapter for `requests.Session` that sends the requests for one host to the instances of a service.

Only the connection goes to the instance. The URL keeps the service's name, which the `Host` header, certificate verification, cookies and
redirects therefore use. Requests for other hosts are sent unchanged.

Relies on internals of urllib3: the socket of a response, and changing the response's class. After a change: a logged warning, or
`TypeError`. Tested by tests/integration/sync/test_service_transports.py.
"""

import sys
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

from requests import PreparedRequest, Response
from requests.adapters import HTTPAdapter
from urllib3 import HTTPResponse, PoolManager, Timeout
from urllib3.exceptions import HTTPError

from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest
from quorate.forks import call_in_forked_child, detect_fork
from quorate.inputs.arguments import check_integer
from quorate.logs import warn_once
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.retries import IDEMPOTENT
from quorate.sync.http.routing import Router, shorter

POOL_COUNT_MAX = 256
"""The number of instances to which connections are kept. With the default of requests, 10, a larger service would reconnect constantly."""


class RoutedRequest(PreparedRequest):
    """A copy of a request for one attempt."""

    def __init__(self, request: PreparedRequest, instance: Instance) -> None:
        vars(self).update(vars(request.copy()))
        self.instance = instance
        self.headers.setdefault("Host", urlsplit(request.url or "").netloc.rpartition("@")[2])
        self.headers.pop("Proxy-Authorization", None)  # After a redirect, requests adds this header for a proxy that is not used here.


class ResponseBody(HTTPResponse):
    """The body of a response. The call counts as in flight until the body has been read, closed or garbage-collected."""

    held: ExitStack

    def release_conn(self) -> None:
        super().release_conn()
        error = sys.exception()  # If reading the body fails, urllib3 calls this method while its error propagates.
        if isinstance(error, HTTPError):
            self.held.__exit__(type(error), error, error.__traceback__)
        else:
            self.held.close()

    def close(self) -> None:
        with self.held:
            super().close()


class ServiceAdapter(HTTPAdapter):
    """The adapter that `ServiceClient.requests` returns. It routes requests for the service's name to the service's instances."""

    def __init__(self, router: Router, pool_maxsize: int) -> None:
        if not hasattr(HTTPAdapter, "build_connection_pool_key_attributes"):
            raise BadRequest("ServiceClient.requests() needs requests 2.32.3 or later; run `pip install --upgrade requests`")
        check_integer(pool_maxsize, "pool_maxsize")
        super().__init__(pool_connections=POOL_COUNT_MAX, pool_maxsize=pool_maxsize)
        self._router = router
        self._pool_maxsize = pool_maxsize
        self._inherited: list[PoolManager] = []
        """The pools of the parent process. Finalizing one could wait forever for a lock that another thread held during the fork."""
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        self._inherited += [self.poolmanager, *self.proxy_manager.values()]
        self.proxy_manager = {}
        self.init_poolmanager(POOL_COUNT_MAX, self._pool_maxsize)

    def build_connection_pool_key_attributes(self, request: PreparedRequest, verify: Any, cert: Any = None) -> tuple[Any, Any]:
        address, options = super().build_connection_pool_key_attributes(request, verify, cert)
        if not isinstance(request, RoutedRequest):
            return address, options
        host, port = split_address(request.instance.address)
        return {**address, "host": host, "port": port}, {**options, "server_hostname": self._router.name}

    def send(
        self, request: PreparedRequest, stream: bool = False, timeout: Any = None, verify: Any = True, cert: Any = None, proxies: Any = None
    ) -> Response:
        send = super().send
        detect_fork()
        if urlsplit(request.url or "").hostname != self._router.name:
            return send(request, stream, timeout, verify, cert, proxies)

        def send_to(instance: Instance, limit_s: float | None) -> Response:
            routed = RoutedRequest(request, instance)
            if limit_s is None:
                return send(routed, stream, timeout, verify, cert)
            connect_s, read_s = _connect_and_read(timeout)
            shortened: Any = Timeout(connect=shorter(connect_s, limit_s), read=read_s, total=limit_s)
            response = send(routed, stream, shortened, verify, cert)
            _set_read_timeout(response.raw, read_s)  # The service's timeouts end with the headers.
            return response

        # A file or an iterator cannot be sent twice.
        is_repeatable = request.method in IDEMPOTENT and isinstance(request.body, bytes | str | None)
        response, held = self._router.send(send_to, idempotent=is_repeatable)
        response.request = request
        # Applications use `raw` as a file and set its attributes, so it must remain the same object instead of being wrapped.
        body: Any = response.raw
        body.held, body.__class__ = held, ResponseBody
        return response


def _set_read_timeout(body: Any, timeout_s: float | None) -> None:
    """Sets the timeout for reading a response's body. urllib3 has no public way to reach the socket after `Connection: close`."""
    try:
        if not body.closed:
            body._fp.fp.raw._sock.settimeout(timeout_s)
    except AttributeError as error:  # The request has been executed, and an application's tests may have mocked the response.
        warn_once(f"a ServiceClient's timeout also limits each read of a response body, because urllib3's socket was not found: {error}")


def _connect_and_read(timeout: Any) -> tuple[float | None, float | None]:
    """Returns the connect and read timeouts in seconds, given any form of the `timeout` argument of requests."""
    if isinstance(timeout, Timeout):
        fresh = timeout.clone()
        fresh.start_connect()
        return Timeout.resolve_default_timeout(fresh.connect_timeout), fresh.read_timeout
    connect_s, read_s = timeout if isinstance(timeout, tuple) else (timeout, timeout)
    return connect_s, read_s
