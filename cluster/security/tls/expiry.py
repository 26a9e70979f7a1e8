"""Determines when a node's certificate chain expires. The chain consists of the node's own certificate, the intermediates, the CA and the
CA's issuers.
"""

import ssl
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from quorate.cluster.security.tls.contexts import AUTHORITY, TlsFiles, handshake_in_memory
from quorate.cluster.security.tls.names import Certificate
from quorate.cluster.security.tls.pem import CERTIFICATE, Block, PemFile, authorities_among


def chain_expiries(files: TlsFiles, verified: Sequence[Certificate], accepting: ssl.SSLContext) -> dict[str, int]:
    """Returns the earliest expiry time of each part of a node's certificate chain, in Unix seconds. The keys are "certificate", "authority"
    and, if the chain has intermediate certificates, "intermediate".

    The `verified` argument is the node's chain up to the trusted CA. The `accepting` argument is a server-side SSL context that was built
    from the same TLS files.
    """
    trusted, sent = _authorities_in(files.authority), _authorities_in(files.certificate or files.authority)
    authority = max([verified[-1], *_renewals(verified[-1], trusted, accepting)], key=lambda each: each.ends_unix_s)
    # Verification stops at the first trusted certificate, but browsers and other clients may follow the chain to its root.
    upper = [authority]
    while (issuer := _issuer_of(upper[-1], [*trusted, *sent])) is not None and issuer not in upper:
        upper.append(issuer)
    parts = {"certificate": verified[:1], "intermediate": verified[1:-1], AUTHORITY: upper}
    return {name: min(each.ends_unix_s for each in part) for name, part in parts.items() if part}


def _authorities_in(path: Path) -> dict[Certificate, Block]:
    with suppress(OSError):  # The file is being replaced and will be loaded again.
        blocks = PemFile.read(path, CERTIFICATE).of_kind(CERTIFICATE)
        return {Certificate.decode(fields): block for block in blocks for fields in authorities_among([block])}
    return {}


def _renewals(authority: Certificate, trusted: dict[Certificate, Block], accepting: ssl.SSLContext) -> list[Certificate]:
    """Returns the trusted CA certificates that can replace the given CA certificate when it expires. Each candidate is tested with a
    handshake, because a CA with the same name might have a different key.
    """
    return [
        each
        for each, block in trusted.items()
        if each.subject == authority.subject and each.ends_unix_s > authority.ends_unix_s and _verifies(block, accepting)
    ]


def _verifies(authority: Block, accepting: ssl.SSLContext) -> bool:
    dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dialing.check_hostname = False
    dialing.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    dialing.load_verify_locations(cadata=authority.text)
    try:
        handshake_in_memory(dialing, accepting)
    except ssl.SSLCertVerificationError:
        return False
    except ssl.SSLError:
        pass  # The server's certificate was accepted. The handshake failed only because the client has no certificate.
    return True


def _issuer_of(certificate: Certificate, authorities: Iterable[Certificate]) -> Certificate | None:
    if certificate.issuer == certificate.subject:
        return None
    return max((each for each in authorities if each.subject == certificate.issuer), key=lambda each: each.ends_unix_s, default=None)
