"""The ablations of certificates, of connection pacing and of a safe start, by campaign."""

import asyncio
import ssl
from contextlib import nullcontext, suppress
from types import SimpleNamespace

from quorate.cluster.node import security
from quorate.cluster.security.tls import contexts, listening, node
from quorate.cluster.security.tls.connecting import Connector
from quorate.cluster.security.tls.contexts import FileReloader
from quorate.cluster.security.tls.listening import TlsListener
from quorate.cluster.security.tls.names import Certificate
from quorate.cluster.security.tls.node import NodeTls
from quorate.errors import BadRequest
from tests.integration.cluster.safeguards.certificate_campaign import certificates_decide
from tests.integration.cluster.safeguards.crowd_campaign import a_crowd_is_paced
from tests.integration.cluster.safeguards.other_side import trust_all
from tests.integration.cluster.safeguards.start_campaign import only_safe_settings_start
from tests.support.cluster.safeguards.campaign import Ablation

NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which `ssl` does not name."""
FALSE_PEER, SERVERS = "sent to an impostor: ", ("for_peers", "for_clients")

_load, _listen, _own_chain, _reload = NodeTls._load, NodeTls.listen, node._own_chain, FileReloader.reload
_origin_of = NodeTls._origin_of
_names_node, _connection, _pace, _exposure = Certificate.names_node, node._Connection, TlsListener._pace, security.check_exposure


def loading_with(change, *names):
    def load(tls, files):
        loaded = _load(tls, files)
        for name in names:
            change(getattr(loaded, name))
        return loaded

    return load


def ignore_dates(context):
    context.verify_flags |= NO_CHECK_TIME


def make_certificate_optional(context):
    context.verify_mode = ssl.CERT_OPTIONAL


def listen_to_plain(tls, port, sockets):
    return _listen(tls, port._replace(plaintext_response=None), sockets)


def always_accepting_plain(*fields, accepts_plain, **more):
    return Connector(*fields, accepts_plain=True, **more)


def ignoring_users(shown, *node_and_hosts):
    return _names_node(shown._replace(users=()), *node_and_hosts)


def by_uri_or_host(shown, *node_and_hosts):
    return _names_node(shown, *node_and_hosts) or _names_node(shown._replace(nodes=()), *node_and_hosts)


def without_an_end(transport, ends_unix_s, *rest):
    return _connection(transport, float("inf"), *rest)


def origin_of_now(tls, transport):
    return _origin_of(tls, transport)._replace(authorities=tls._in_use.authorities)


def reload_into_live_contexts(reloading):
    for context in (reloading._loaded.for_peers, reloading._loaded.for_clients):
        with suppress(BadRequest):
            reloading._files.load_into(context)
    _reload(reloading)


def reload_silently(reloading):
    _reload(reloading)
    reloading.problem = ""


def named_n1(*both_contexts):
    own, *issuers = _own_chain(*both_contexts)
    return [own._replace(nodes=("n1",)), *issuers]


async def keep_the_slot(listener, shaking, place):
    await asyncio.Event().wait()


async def pace_without_turns(listener, shaking, place):
    listener._turns = nullcontext()
    await _pace(listener, shaking, place)


def exposure_without(section):
    return lambda config: _exposure(config.model_copy(update={section: config.peer.model_copy(update={"listen": "127.0.0.1:1"})}))


def observing_protects(config):
    if config.access.mode != "observe":
        _exposure(config)


def only_at_the_first_start(config):
    if not (config.data / "state.json").exists():
        _exposure(config)


ABLATIONS = {
    certificates_decide: {
        "CallersOfAnyAuthority": Ablation(
            "Caller certificates must come from a trusted CA", [NodeTls], "_load", loading_with(trust_all, *SERVERS), 5, "served: foreign"
        ),
        "ExpiredCallers": Ablation(
            "Expired certificates are refused", [NodeTls], "_load", loading_with(ignore_dates, *SERVERS), 8, "served: expired"
        ),
        "PeersWithoutCertificate": Ablation(
            "The peer port requires a certificate",
            [NodeTls],
            "_load",
            loading_with(make_certificate_optional, *SERVERS),
            8,
            "served: no cert",
        ),
        "ServesPlainCallers": Ablation(
            "Plaintext callers are refused when TLS is required", [NodeTls], "listen", listen_to_plain, 8, "served: no TLS"
        ),
        "DialsAnyAuthority": Ablation(
            "A peer's certificate chain is verified before sending",
            [NodeTls],
            "_load",
            loading_with(trust_all, "dialing"),
            0,
            FALSE_PEER + "foreign",
        ),
        "DialsAnyName": Ablation(
            "A peer's name is verified before sending", [Connector], "_check", lambda *_: None, 0, FALSE_PEER + "another name"
        ),
        "DialsWithoutTls": Ablation(
            "Nodes never connect in plaintext when TLS is required", [node], "Connector", always_accepting_plain, 0, FALSE_PEER + "no TLS"
        ),
        "UserAsNode": Ablation(
            "A user certificate never identifies a node", [Certificate], "names_node", ignoring_users, 8, "accepted as a node: .*user='ada'"
        ),
        "HostDespiteUri": Ablation(
            "A certificate with a node URI identifies only that node",
            [Certificate],
            "names_node",
            by_uri_or_host,
            0,
            FALSE_PEER + "another name.*node='n3'",
        ),
        "OutlivesCertificate": Ablation(
            "Connections close when a certificate expires", [node], "_Connection", without_an_end, 5, "still open: .*certificate.* ended"
        ),
        "OutlivesAuthority": Ablation(
            "Connections close when their CA is removed", [node], "_has_lost_trust", lambda *_: False, 8, "still open: authority dropped"
        ),
        "HandshakeOutlivesAuthority": Ablation(
            "Removing a CA also affects handshakes in progress", [NodeTls], "_origin_of", origin_of_now, 5, "served: authority dropped"
        ),
        "FilesReadOnce": Ablation(
            "New connections use updated certificate files", [FileReloader], "_versions", lambda _: [], 5, "old certificate shown"
        ),
        "LoadsIntoLiveContext": Ablation(
            "Mismatched certificate files are ignored", [FileReloader], "reload", reload_into_live_contexts, 5, "not served"
        ),
        "TakesAnotherNodesFiles": Ablation(
            "Another node's certificate is not loaded", [node], "_own_chain", named_n1, 8, "unusable files in use"
        ),
        "TakesReadableKey": Ablation(
            "A world-readable key is not loaded", [contexts], "stat", SimpleNamespace(S_IROTH=0), 8, "unusable files in use"
        ),
        "NoAlarm": Ablation("Unusable files raise an alarm", [FileReloader], "reload", reload_silently, 0, "no alarm"),
    },
    a_crowd_is_paced: {
        "AllShakeHandsAtOnce": Ablation(
            "There are only four slots for concurrent handshakes", [listening], "HANDSHAKES_MAX", 1_000, 0, "too many handshakes"
        ),
        "SlowCallersKeepPlaces": Ablation(
            "A slow caller loses its handshake slot", [TlsListener], "_pace", keep_the_slot, 0, "blocked by slow callers"
        ),
        "SlowCallersWithoutTurns": Ablation(
            "Slow callers take turns to finish their handshakes", [TlsListener], "_pace", pace_without_turns, 0, "too many finish at once"
        ),
        "SilentCallersStay": Ablation(
            "Silent callers are disconnected", [listening], "HANDSHAKE_TIMEOUT_S", 3_600, 0, "silent caller kept"
        ),
    },
    only_safe_settings_start: {
        "ClientPortUnchecked": Ablation(
            "A non-loopback client port requires security or `insecure`",
            [security],
            "check_exposure",
            exposure_without("client"),
            0,
            "started, not refused",
        ),
        "PeerPortUnchecked": Ablation(
            "A non-loopback peer port requires security or `insecure`",
            [security],
            "check_exposure",
            exposure_without("peer"),
            0,
            "started, not refused",
        ),
        "ObserveProtects": Ablation(
            "`observe` does not count as protection", [security], "check_exposure", observing_protects, 0, "started, not refused: .*observe"
        ),
        "OnlyFirstStartChecked": Ablation(
            "A node that has data is checked too", [security], "check_exposure", only_at_the_first_start, 0, "started, not refused: .*used"
        ),
    },
}
