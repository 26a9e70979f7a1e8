"""The identity in a certificate. A node is identified by the URI `quorate:node:NAME`, and a user by the URI `quorate:user:NAME`. A host
name identifies a node to its clients, but to other nodes only with `tls.identify_by_host`.

A certificate with a user URI never identifies a node, and a certificate with a node URI identifies only that node. In both cases, the hosts
in the certificate are ignored. Only the etcd port can use the common name. A wildcard matches exactly one label, which must be the first
label of the host name (RFC 9525, section 6.3).
"""

import asyncio
import ssl
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from ipaddress import ip_address
from typing import NamedTuple, cast

NODE_URI, USER_URI = "quorate:node:", "quorate:user:"
CACHED_ISSUERS_MAX = 64
"""The number of decoded CA certificates that are kept for later handshakes. A cluster has only a few."""


class Certificate(NamedTuple):
    """The relevant fields of a certificate that OpenSSL has verified."""

    nodes: tuple[str, ...]
    users: tuple[str, ...]
    hosts: tuple[str, ...]
    subject: str
    issuer: str
    ends_unix_s: int
    serial: str = ""
    common_names: tuple[str, ...] = ()

    @staticmethod
    def decode(fields: Mapping[str, object]) -> Certificate:
        """Decodes the result of `SSLSocket.getpeercert`."""
        names = cast(Iterable[tuple[str, str]], fields.get("subjectAltName", ()))
        uris = [name for kind, name in names if kind == "URI"]
        subject = cast(Iterable[Iterable[tuple[str, str]]], fields["subject"])
        return Certificate(
            nodes=tuple(uri.removeprefix(NODE_URI) for uri in uris if uri.startswith(NODE_URI)),
            users=tuple(uri.removeprefix(USER_URI) for uri in uris if uri.startswith(USER_URI)),
            hosts=tuple(_canonical(name) for kind, name in names if kind in ("DNS", "IP Address")),
            subject=str(fields["subject"]),
            issuer=str(fields["issuer"]),
            ends_unix_s=int(ssl.cert_time_to_seconds(str(fields["notAfter"]))),
            serial=str(fields.get("serialNumber", "")),
            common_names=tuple(name for part in subject for kind, name in part if kind == "commonName"),
        )

    def names_node(self, node: str | None, hosts: Iterable[str]) -> bool:
        """Returns whether the certificate identifies the given node. If `node` is None, a certificate for any node is accepted. The `hosts`
        argument lists the known hosts of that node.
        """
        if self.users:
            return False
        if self.nodes:
            return node is None or node in self.nodes
        return any(covers(self.hosts, host) for host in hosts)

    def __str__(self) -> str:
        named = [*(f"user {user}" for user in self.users), *(f"node {node}" for node in self.nodes)]
        return f"a certificate for {', '.join(named or self.hosts) or 'no user, node or host'}"


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    return transport.get_extra_info("sslcontext") is not None


def certificate_of(transport: asyncio.BaseTransport) -> Certificate | None:
    """Returns the peer's certificate, or None if the peer did not present one."""
    fields = transport.get_extra_info("peercert")
    return Certificate.decode(fields) if fields else None


def verified_chain(connection: ssl.SSLObject) -> list[Certificate]:
    """Returns the peer's certificate and its issuers, up to the trusted CA. The list is empty if the peer did not present a certificate."""
    chain = connection.get_verified_chain()
    return [Certificate.decode(connection.getpeercert() or {}), *map(_decode_issuer, chain[1:])] if chain else []


@lru_cache(CACHED_ISSUERS_MAX)
def _decode_issuer(der: bytes) -> Certificate:
    """Decodes a CA certificate. The `ssl` module does this only for the certificates that a context trusts."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=der)
    (fields,) = context.get_ca_certs()
    return Certificate.decode(fields)


def covers(names: Collection[str], host: str) -> bool:
    """Returns whether one of a certificate's names matches the host, exactly or as a wildcard. As in OpenSSL, `*.com` matches nothing."""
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
