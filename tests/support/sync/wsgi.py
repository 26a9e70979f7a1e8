"""Serves a WSGI application on a loopback port, in threads of the test's process."""

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from wsgiref.types import WSGIApplication, WSGIEnvironment

from werkzeug.serving import WSGIRequestHandler, make_server

SHUTDOWN_POLL_S = 0.002


class Handler(WSGIRequestHandler):
    def log(self, *_: object) -> None:
        pass

    def make_environ(self) -> WSGIEnvironment:
        """Converts the port to a string, as PEP 3333 and `wsgiref.validate` require."""
        return super().make_environ() | {"REMOTE_PORT": str(self.port_integer())}


@contextmanager
def serving(app: WSGIApplication, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yields the address of the server."""
    server = make_server("127.0.0.1", 0, app, threaded=True, request_handler=Handler, ssl_context=tls)
    thread = threading.Thread(target=server.serve_forever, args=(SHUTDOWN_POLL_S,))
    thread.start()
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        thread.join()
