"""The other side of a node's connections: its certificates and its sockets. It shares no code with the product."""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.integration.cluster.safeguards.certificate_model import Issued

PEM = serialization.Encoding.PEM
START_UNIX_S = time.time()
AUTHORITY_KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("first", "second", "foreign")}


def unix_s(day: float) -> float:
    return START_UNIX_S + day * 86_400


def _signed(name: str, key: ec.EllipticCurvePrivateKey, authority: str, last_day: int, extension: x509.ExtensionType) -> str:
    issuer, subject = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (authority, name))
    begins, ends = (datetime.fromtimestamp(unix_s(day), UTC) for day in (-2, last_day + 0.5))
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), begins, ends)
    return builder.add_extension(extension, critical=False).sign(AUTHORITY_KEYS[authority], hashes.SHA256()).public_bytes(PEM).decode()


AUTHORITIES = {name: _signed(name, key, name, 1_000, x509.BasicConstraints(True, None)) for name, key in AUTHORITY_KEYS.items()}


def certificate_and_key(issued: Issued) -> tuple[str, str]:
    """Returns a certificate and its key in PEM format. The common name is the serial number."""
    key, (node, user, host) = ec.derive_private_key(issued.serial, ec.SECP256R1()), issued.holder
    uris = [f"quorate:{kind}:{name}" for kind, name in (("node", node), ("user", user)) if name]
    names = x509.SubjectAlternativeName([*map(x509.UniformResourceIdentifier, uris), *([x509.DNSName(host)] if host else [])])
    key_text = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()
    return _signed(str(issued.serial), key, issued.authority, issued.last_day, names), key_text


def trust_all(context: ssl.SSLContext) -> None:
    context.load_verify_locations(cadata="".join(AUTHORITIES.values()))


class OtherSide:
    """One end of a connection. It waits for an answer or for the end of the connection, and never for a time."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.setblocking(False)

    def close(self) -> None:
        self.socket.close()

    def use_tls(self, issued: Issued | None, directory: Path, *, is_server: bool) -> None:
        """A client sends its first message."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        trust_all(context)
        if issued is not None:
            (path := directory / f"other-{issued.serial}.pem").write_text("".join(certificate_and_key(issued)))
            context.load_cert_chain(path)
        self.socket = context.wrap_socket(self.socket, server_side=is_server, do_handshake_on_connect=False)
        with suppress(ssl.SSLWantReadError):
            self.socket.do_handshake()

    async def shake_hands(self) -> int | None:
        """The serial of the certificate that the node shows; None if the handshake fails."""
        with suppress(OSError):
            await self._repeat(self.socket.do_handshake)
            return int(self.socket.getpeercert()["subject"][0][0][1])
        return None

    async def ask(self) -> bytes:
        with suppress(OSError):
            self.socket.send(b"?")
        return await self.read()

    async def read(self) -> bytes:
        """Reads one byte, or nothing if the connection is closed."""
        with suppress(OSError):
            return await self._repeat(lambda: self.socket.recv(1))
        _clear_openssl_errors()
        return b""

    async def until_readable(self) -> None:
        loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self.socket.fileno(), is_readable.set)
        await is_readable.wait()
        loop.remove_reader(self.socket.fileno())

    async def _repeat(self, attempt: Callable[[], bytes | None]) -> bytes | None:
        while True:
            with suppress(ssl.SSLWantReadError, BlockingIOError):
                return attempt()
            await self.until_readable()


def _clear_openssl_errors() -> None:
    """Empties the thread's OpenSSL error queue, as a rejected cipher list does.

    Python leaves the BrokenPipeError of an SSLSocket in that queue, and then raises it again for healthy connections.
    """
    with suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("unknown")
