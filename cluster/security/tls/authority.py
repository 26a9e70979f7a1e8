"""Creates a certificate authority (CA) and certificates for nodes and users, with P-256 keys and the extensions that RFC 5280 requires.

- `DIR/authority.pem` and `DIR/authority.key` are the CA's certificate and key. The key is used only to sign new certificates, so the nodes
  do not need it.
- `DIR/NAME.pem` and `DIR/NAME.key` are the certificate and key of one node or user. The certificate file also contains any intermediate
  certificates.

Existing files are never overwritten. The new files are kept only if all of them can be written and OpenSSL accepts every new certificate.
"""

import os
import secrets
import shlex
import ssl
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorate.clock import utc_now
from quorate.cluster.security.tls.contexts import AUTHORITY, TlsFiles, handshake_in_memory, reason_of
from quorate.cluster.security.tls.issuer import Issuer, certificates_in, extension_of
from quorate.cluster.security.tls.names import NODE_URI, USER_URI
from quorate.errors import BadRequest
from quorate.inputs.files import exists

AUTHORITY_VALIDITY = timedelta(days=3_650)
VALIDITY = timedelta(days=365)
CLOCK_SKEW = timedelta(hours=1)
"""Certificates are backdated by this much, because the clocks of other machines may be behind."""
KEY_MODE, CERTIFICATE_MODE = 0o600, 0o644
NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which the `ssl` module does not expose."""
PEM = serialization.Encoding.PEM


class _Pair(NamedTuple):
    certificates: list[x509.Certificate]
    key: ec.EllipticCurvePrivateKey


def create(
    directory: Path,
    *,
    nodes: Mapping[str, Sequence[str]],
    users: Sequence[str] = (),
    life: timedelta = VALIDITY,
    signed_by: Path | None = None,
) -> list[Path]:
    """Creates a certificate for each node and each user. `nodes` maps each node name to the host names that its certificate must contain.
    Returns the paths of the new files, or raises BadRequest.

    The CA is read from the directory `signed_by` if that argument is given, and otherwise from `directory`. If `directory` has no CA, a new
    CA is created. No certificate is valid for longer than the CA.
    """
    names = [AUTHORITY, *nodes, *users]
    if twice := [name for name in names if names.count(name) > 1]:
        raise BadRequest(f"two certificates would be written to {twice[0]}.pem: use a different name for each")
    pairs: dict[str, _Pair] = {}
    source = signed_by or directory
    if signed_by is not None or exists(TlsFiles.in_directory(directory, AUTHORITY).authority):
        issuer = Issuer.read(source)
    else:
        pairs[AUTHORITY] = _sign(f"Quorate authority {secrets.token_hex(4)}", None, max(life, AUTHORITY_VALIDITY), [])
        issuer = Issuer(*pairs[AUTHORITY])
    as_client, as_server = ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH
    for node, hosts in nodes.items():
        pairs[node] = _sign(node, issuer, life, [_names(NODE_URI + node, hosts, issuer), x509.ExtendedKeyUsage([as_server, as_client])])
    for user in users:
        pairs[user] = _sign(user, issuer, life, [_names(USER_URI + user, (), issuer), x509.ExtendedKeyUsage([as_client])])
    files = _files(directory, pairs)
    if taken := [path for path in files if exists(path)]:
        raise BadRequest(
            f"{taken[0]} already exists and will not be overwritten; to renew it, specify a new directory and "
            f"--signed-by {shlex.quote(str(source))}"
        )
    directory.mkdir(parents=True, exist_ok=True)
    written: list[Path] = []
    try:
        for path, (content, mode) in files.items():
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                written.append(path)
                file.write(content)
        for name in (*nodes, *users) if AUTHORITY not in pairs else ():
            _verify(directory, name, issuer, is_node=name in nodes)
    except BaseException:
        for path in written:
            path.unlink()
        raise
    return written


def read(path: Path) -> Iterator[tuple[str, datetime]]:
    """Yields the names and the expiry time of each certificate in a file. Raises BadRequest if the file contains no certificate."""
    try:
        certificates = certificates_in(path)
    except OSError as error:
        if error.errno is not None:
            raise
        raise BadRequest(f"cannot read certificates from {path}: {error}") from None
    for certificate in certificates:
        names = ", ".join(str(name.value) for name in extension_of(certificate, x509.SubjectAlternativeName) or ())
        yield names or certificate.subject.rfc4514_string().removeprefix("CN="), certificate.not_valid_after_utc


def _names(uri: str, hosts: Sequence[str], issuer: Issuer) -> x509.SubjectAlternativeName:
    if not (uri + "".join(hosts)).isascii():
        raise BadRequest(f"the names in a certificate must be ASCII, got {', '.join((uri, *hosts))}")
    if not issuer.constrains(x509.UniformResourceIdentifier):
        return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *map(_host, hosts)])
    # RFC 5280, 4.2.1.10: a URI without a host satisfies no constraint on URIs.
    if not hosts:
        remedy = "with this CA, a node must be given host names, and a user must log in with a token or a password"
        raise BadRequest(f"the CA has name constraints on URIs, so it cannot sign a certificate for {uri}; {remedy}")
    return x509.SubjectAlternativeName(map(_host, hosts))


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _subject(name: str, issuer: Issuer | None) -> x509.Name:
    # OpenSSL checks a common name that contains a dot, such as ada.lovelace, against the constraints on host names.
    is_taken_for_host = issuer is not None and "." in name and issuer.constrains(x509.DNSName)
    own = x509.RelativeDistinguishedName([x509.NameAttribute(NameOID.USER_ID if is_taken_for_host else NameOID.COMMON_NAME, name)])
    return x509.Name([*(issuer.required_subject().rdns if issuer is not None else ()), own])


def _sign(name: str, issuer: Issuer | None, life: timedelta, extensions: Sequence[x509.ExtensionType]) -> _Pair:
    """Returns a new key and its certificate. If `issuer` is None, the certificate is a self-signed CA."""
    key, now, is_authority = ec.generate_private_key(ec.SECP256R1()), utc_now(), issuer is None
    subject = _subject(name, issuer)
    signing_key, chain = (key, []) if issuer is None else (issuer.key, issuer.chain)
    # RFC 5280, 4.2.1.2: reuse the CA's own key identifier, because CAs compute it in different ways and OpenSSL requires a match.
    identifier = extension_of(chain[0], x509.SubjectKeyIdentifier) if chain else None
    identifier = identifier or x509.SubjectKeyIdentifier.from_public_key(signing_key.public_key())
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder(chain[0].subject if chain else subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(min([now + life, *(each.not_valid_after_utc for each in chain)]))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    # EdDSA does not take a hash algorithm.
    digest = hashes.SHA256() if isinstance(signing_key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) else None
    return _Pair([builder.sign(signing_key, digest), *(each for each in chain if each.issuer != each.subject)], key)


def _files(directory: Path, pairs: Mapping[str, _Pair]) -> dict[Path, tuple[bytes, int]]:
    """Returns the content and the mode of each file."""
    files: dict[Path, tuple[bytes, int]] = {}
    for name, (certificates, key) in pairs.items():
        files[directory / f"{name}.pem"] = b"".join(each.public_bytes(PEM) for each in certificates), CERTIFICATE_MODE
        files[directory / f"{name}.key"] = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()), KEY_MODE
    return files


def _verify(directory: Path, name: str, issuer: Issuer, *, is_node: bool) -> None:
    """Raises BadRequest if a constraint anywhere in the issuer's chain forbids the new certificate."""
    dialing, accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    dialing.check_hostname = False
    dialing.verify_mode, accepting.verify_mode = ssl.CERT_REQUIRED if is_node else ssl.CERT_NONE, ssl.CERT_REQUIRED
    try:
        for context in (dialing, accepting):
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | NO_CHECK_TIME
            context.load_verify_locations(cadata=issuer.chain[-1].public_bytes(PEM).decode())
            context.load_cert_chain(directory / f"{name}.pem", directory / f"{name}.key")
        handshake_in_memory(dialing, accepting)
    except ssl.SSLError as error:
        reason = f"{reason_of(error)}; {issuer.restrictions()}"
        raise BadRequest(f"the CA cannot sign a certificate for {name}, because the certificate would be rejected: {reason}") from None
