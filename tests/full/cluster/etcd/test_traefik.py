"""Traefik reads its routes from our cluster and follows their changes."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local import LocalCluster
from tests.support.etcd.servers import Etcdctl
from tests.support.etcd.third_party import cluster, traefik_program
from tests.support.ports import reserved_address
from tests.support.programs import serving
from tests.support.waiting import wait_until

__all__ = ["cluster"]

SERVER_URL = "traefik/http/services/shop/loadbalancer/servers/0/url"


@contextmanager
def backend(name: str) -> Iterator[str]:
    """Yields the URL of a web server that answers every request with `name`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(name.encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.failover
def test_traefik_follows_a_changed_route_also_after_a_failover(cluster: LocalCluster, tmp_path: Path) -> None:
    etcdctl, entry = Etcdctl(cluster.etcd_endpoints), reserved_address()
    options = {
        "global.checkNewVersion": "false",
        "global.sendAnonymousUsage": "false",
        "entrypoints.web.address": entry,
        "providers.etcd.endpoints": ",".join(cluster.etcd_endpoints),
        "providers.providersThrottleDuration": "100ms",
    }

    def wait_for_answer(text: str) -> None:
        def has_it() -> bool:
            with suppress(httpx.TransportError):
                return text in httpx.get(f"http://{entry}/shop", trust_env=False).text
            return False

        wait_until(has_it, f"Traefik answers with {text!r}")

    with backend("blue") as blue, backend("green") as green:
        etcdctl("put", "traefik/http/routers/shop/rule", "PathPrefix(`/shop`)")
        etcdctl("put", "traefik/http/routers/shop/service", "shop")
        etcdctl("put", SERVER_URL, blue)
        with serving(traefik_program(), options, tmp_path):
            wait_for_answer("blue")

            etcdctl("put", SERVER_URL, green)
            wait_for_answer("green")

            cluster.kill(cluster.wait_leader())
            Etcdctl(cluster.etcd_address(cluster.wait_leader()))("put", SERVER_URL, blue)
            wait_for_answer("blue")
