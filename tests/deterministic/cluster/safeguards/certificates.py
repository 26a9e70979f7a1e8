"""Certificates for simulated machines. Nothing is encrypted: a connection reports the certificate of the machine at its other end, as
OpenSSL would after a handshake. What a node concludes from that certificate is the real code."""

from collections.abc import Mapping

from pytest import MonkeyPatch

from quorate.cluster.node import ports, security
from quorate.cluster.peers import peers
from quorate.cluster.security.tls.names import Certificate
from quorate.cluster.security.tls.node import Contexts, NodeTls, listen
from quorate.cluster.wire.tcp import connect
from quorate.testkit.node_simulator.connection import StreamEnd


def use_certificates(patch: MonkeyPatch, uris: Mapping[str, str]) -> None:
    """`uris`: what the certificate of each machine names. Other machines have none."""
    plain_info = StreamEnd.get_extra_info

    def extra_info(end, name, default=None):
        return _fields(uris[end.remote]) if name == "peercert" and end.remote in uris else plain_info(end, name, default)

    patch.setattr(StreamEnd, "get_extra_info", extra_info)
    patch.setattr(security, "_tls_of", lambda config, hosts_of, *_: _SimulatedTls(config.node, uris[config.node], hosts_of))
    for module in (peers, ports):
        patch.setattr(module, "listen", lambda *place, tls, backlog: listen(*place, tls=None, backlog=backlog))


class _SimulatedTls(NodeTls):
    def __init__(self, node, uri, hosts_of):
        self._node, self._uri, self._hosts_of = node, uri, hosts_of
        self._trusts_hosts = bool
        self.is_required, self.problem, self._users_authorities = True, "", {}

    def contexts(self):
        return Contexts(None, None, None, {}, Certificate.decode(_fields(self._uri)), frozenset(), {"certificate": 2**32})

    async def connect(self, peer, make_protocol, addresses):
        return await connect(make_protocol, addresses)

    async def keep_checking(self):
        """There are no files."""


def _fields(uri: str) -> dict[str, object]:
    subject = ((("commonName", uri),),)
    return {"subjectAltName": [("URI", uri)], "subject": subject, "issuer": "authority", "notAfter": "Jan  1 00:00:00 2100 GMT"}
