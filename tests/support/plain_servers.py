"""Stand-ins for servers that have lost their TLS settings. Each asks for a password in clear text, and records all that it receives."""

import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

Receive = Callable[[], bytes]
Send = Callable[[bytes], None]
SSL_REQUEST_BYTES = 36
"""The size of the MySQL packet that asks for TLS. A login is longer."""


def _postgresql(receive: Receive, send: Send) -> None:
    while receive()[4:6] == b"\x04\xd2":  # A request for TLS or for GSSAPI encryption
        send(b"N")
    send(b"R" + struct.pack("!II", 8, 3))
    receive()
    error = b"SFATAL\0C28P01\0Mpassword authentication failed\0\0"
    send(b"E" + struct.pack("!I", len(error) + 4) + error)


def _mysql(receive: Receive, send: Send) -> None:
    def packet(number: int, payload: bytes) -> None:
        send(struct.pack("<I", len(payload) | number << 24) + payload)

    capabilities = struct.pack("<HBHHB10x", 0xF7FF, 45, 2, 0x003F, 21)  # CLIENT_SSL is missing.
    packet(0, b"\x0a8.0.40\0\1\0\0\0saltsalt\0" + capabilities + b"saltsaltsalt\0mysql_native_password\0")
    if receive()[:3] == (SSL_REQUEST_BYTES - 4).to_bytes(3, "little"):
        packet(2, b"\xff\x13\x04#08S01Bad handshake")
        return
    packet(2, b"\xfemysql_clear_password\0")
    receive()
    packet(4, b"\xff\x15\x04#28000Access denied")


def _nats(receive: Receive, send: Send) -> None:
    send(b'INFO {"auth_required": true, "max_payload": 1000}\r\n')
    receive()


def _amqp(receive: Receive, send: Send) -> None:
    if receive().startswith(b"AMQP"):
        start = struct.pack("!HHBBI", 10, 10, 0, 9, 0) + b"\0\0\0\5PLAIN\0\0\0\5en_US"
        send(struct.pack("!BHI", 1, 0, len(start)) + start + b"\xce")
        receive()


def _redis(receive: Receive, send: Send) -> None:
    receive()
    send(b"-WRONGPASS invalid password\r\n")


PROTOCOLS = {"postgresql": _postgresql, "mysql": _mysql, "nats": _nats, "amqp": _amqp, "redis": _redis}


class PlainServer(ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, protocol: str) -> None:
        super().__init__(("127.0.0.1", 0), BaseRequestHandler)
        self.port = self.server_address[1]
        self.received = b""
        self.connection_count = 0
        self._converse = PROTOCOLS[protocol]

    def finish_request(self, request: Any, client_address: object) -> None:
        def receive() -> bytes:
            data = request.recv(65_536)
            self.received += data
            return data

        self.connection_count += 1
        with suppress(OSError):
            self._converse(receive, request.sendall)


@contextmanager
def plain_server(protocol: str) -> Iterator[PlainServer]:
    with PlainServer(protocol) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
