"""Whom a certificate names: a node by the URI `quorate:node:NAME` or by its host, a user by the URI `quorate:user:NAME`.

The rule: a certificate with a user's URI is never a node's, and one with a node's URI is of that node alone, whatever hosts they list.
The common name means nothing.
"""

import asyncio
import ssl
from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from typing import NamedTuple, cast

NODE_URI, USER_URI = "quorate:node:", "quorate:user:"


class Certificate(NamedTuple):
    """One that OpenSSL has verified."""

    nodes: tuple[str, ...]
    users: tuple[str, ...]
    hosts: tuple[str, ...]
    subject: str
    issuer: str
    ends_unix_s: int

    @staticmethod
    def decode(fields: Mapping[str, object]) -> "Certificate":
        """Of what `SSLSocket.getpeercert` gives."""
        names = cast(Iterable[tuple[str, str]], fields.get("subjectAltName", ()))
        uris = [name for kind, name in names if kind == "URI"]
        return Certificate(
            nodes=tuple(uri.removeprefix(NODE_URI) for uri in uris if uri.startswith(NODE_URI)),
            users=tuple(uri.removeprefix(USER_URI) for uri in uris if uri.startswith(USER_URI)),
            hosts=tuple(_canonical(name) for kind, name in names if kind in ("DNS", "IP Address")),
            subject=str(fields["subject"]),
            issuer=str(fields["issuer"]),
            ends_unix_s=int(ssl.cert_time_to_seconds(str(fields["notAfter"]))),
        )

    def names_node(self, node: str | None, hosts: Iterable[str]) -> bool:
        """Whether it is the certificate of this node (None: of any), which is known to be at one of these hosts."""
        if self.users:
            return False
        if self.nodes:
            return node is None or node in self.nodes
        return any(_canonical(host) in self.hosts for host in hosts)

    def __str__(self) -> str:
        named = [*(f"user {user}" for user in self.users), *(f"node {node}" for node in self.nodes)]
        return f"a certificate of {', '.join(named or self.hosts) or 'nobody'}"


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    return transport.get_extra_info("sslcontext") is not None


def certificate_of(transport: asyncio.BaseTransport) -> Certificate | None:
    """That of the other side, if it has shown one."""
    fields = transport.get_extra_info("peercert")
    return Certificate.decode(fields) if fields else None


def _canonical(host: str) -> str:
    try:
        return str(ip_address(host))
    except ValueError:
        return host.lower().rstrip(".")
