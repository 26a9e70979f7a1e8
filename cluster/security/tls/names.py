"""Whom a certificate names: a node by the URI `quorate:node:NAME` or by its host, a user by the URI `quorate:user:NAME`.

The rule: a certificate with a user's URI is never a node's, and one with a node's URI is of that node alone, whatever hosts they list.
The common name means nothing. A wildcard stands for exactly one label, the first of a host name (RFC 9525, section 6.3).
"""

import asyncio
import ssl
from collections.abc import Collection, Iterable, Mapping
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
    serial: str = ""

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
            serial=str(fields.get("serialNumber", "")),
        )

    def names_node(self, node: str | None, hosts: Iterable[str]) -> bool:
        """Whether it is the certificate of this node (None: of any), which is known to be at one of these hosts."""
        if self.users:
            return False
        if self.nodes:
            return node is None or node in self.nodes
        return any(covers(self.hosts, host) for host in hosts)

    def __str__(self) -> str:
        named = [*(f"user {user}" for user in self.users), *(f"node {node}" for node in self.nodes)]
        return f"a certificate of {', '.join(named or self.hosts) or 'nobody'}"


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    return transport.get_extra_info("sslcontext") is not None


def certificate_of(transport: asyncio.BaseTransport) -> Certificate | None:
    """That of the other side, if it has shown one."""
    fields = transport.get_extra_info("peercert")
    return Certificate.decode(fields) if fields else None


def verified_chain(connection: ssl.SSLObject) -> list[Certificate]:
    """Returns the other side's certificate and its issuers, up to the authority that this side trusts. Empty if it has shown none."""
    # The public method needs Python 3.13, and does not decode the certificates.
    chain = connection._sslobj.get_verified_chain()  # type: ignore[attr-defined]
    return [Certificate.decode(each.get_info()) for each in chain or ()]


def covers(names: Collection[str], host: str) -> bool:
    """Whether one of these names of a certificate is the host, or a wildcard for it. As in OpenSSL, `*.com` matches nothing."""
    host = _canonical(host)
    if "*" in host:
        return False
    label, _, domain = host.partition(".")
    is_address = ":" in host or host.rpartition(".")[2].isdigit()
    return host in names or (bool(label) and "." in domain and not is_address and f"*.{domain}" in names)


def _canonical(host: str) -> str:
    try:
        return str(ip_address(host))
    except ValueError:
        return host.lower().rstrip(".")
