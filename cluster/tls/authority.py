"""Makes an authority, and the certificates of nodes and users: P-256, with the extensions that RFC 5280 asks for.

    DIR/authority.pem  authority.key    the key signs further certificates; no node needs it
    DIR/NAME.pem       NAME.key         of each node and user

The rule: no file is overwritten, and none is written unless all can be.
"""

import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorate.cluster.tls.contexts import AUTHORITY, TlsFiles
from quorate.cluster.tls.names import NODE_URI, USER_URI
from quorate.cluster.wire.errors import BadRequest

AUTHORITY_LIFE = timedelta(days=3_650)
LIFE = timedelta(days=365)
CLOCK_SKEW = timedelta(hours=1)
"""A certificate is valid from so long before it is made: other machines' clocks may be behind."""
KEY_MODE, CERTIFICATE_MODE = 0o600, 0o644


class _Pair(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


def create(
    directory: Path, *, nodes: Mapping[str, Sequence[str]], users: Sequence[str] = (), life: timedelta = LIFE, signed_by: Path | None = None
) -> list[Path]:
    """The files that were made. `nodes`: the hosts of each. The authority is that in the directory `signed_by`, else that in `directory`,
    else a new one. BadRequest."""
    names = [AUTHORITY, *nodes, *users]
    if twice := [name for name in names if names.count(name) > 1]:
        raise BadRequest(f"two certificates would be in the file {twice[0]}.pem: give each a name of its own")
    pairs: dict[str, _Pair] = {}
    if signed_by is not None or TlsFiles.in_directory(directory, AUTHORITY).authority.exists():
        authority = _read_authority(signed_by or directory)
    else:
        authority = pairs[AUTHORITY] = _sign(f"Quorate authority {secrets.token_hex(4)}", None, max(life, AUTHORITY_LIFE), [])
    as_client, as_server = ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH
    for node, hosts in nodes.items():
        pairs[node] = _sign(node, authority, life, [_names(NODE_URI + node, hosts), x509.ExtendedKeyUsage([as_server, as_client])])
    for user in users:
        pairs[user] = _sign(user, authority, life, [_names(USER_URI + user, ()), x509.ExtendedKeyUsage([as_client])])
    return _write(directory, pairs)


def read(path: Path) -> Iterator[tuple[str, datetime]]:
    """Whom each certificate in a file names, and when it ends. BadRequest if it has none."""
    try:
        certificates = x509.load_pem_x509_certificates(path.read_bytes())
    except ValueError:
        raise BadRequest(f"{path} holds no certificate in PEM") from None
    for certificate in certificates:
        lists = [each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        names = ", ".join(str(name.value) for names in lists for name in names)
        yield names or certificate.subject.rfc4514_string().removeprefix("CN="), certificate.not_valid_after_utc


def _read_authority(directory: Path) -> _Pair:
    """Of several in the file, the one whose key is there."""
    try:
        key = serialization.load_pem_private_key((directory / f"{AUTHORITY}.key").read_bytes(), None)
        certificates = x509.load_pem_x509_certificates((directory / f"{AUTHORITY}.pem").read_bytes())
    except (OSError, ValueError, TypeError) as error:
        raise BadRequest(f"the authority in {directory} cannot sign: {error}") from None
    for certificate in certificates:
        if isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) and certificate.public_key() == key.public_key():
            return _Pair(certificate, key)
    raise BadRequest(f"the authority in {directory} cannot sign: {AUTHORITY}.key is not the ECDSA or RSA key of {AUTHORITY}.pem")


def _names(uri: str, hosts: Sequence[str]) -> x509.SubjectAlternativeName:
    if not (uri + "".join(hosts)).isascii():
        raise BadRequest(f"{uri}: names in a certificate are of ASCII letters")
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *map(_host, hosts)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _sign(name: str, authority: _Pair | None, life: timedelta, extensions: Sequence[x509.ExtensionType]) -> _Pair:
    """A new key and its certificate; without `authority` it is one, and signs itself."""
    key, now, is_authority = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC), authority is None
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    issuer, signing_key = (subject, key) if authority is None else (authority.certificate.subject, authority.key)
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
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + life)
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()), critical=False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return _Pair(builder.sign(signing_key, hashes.SHA256()), key)


def _write(directory: Path, pairs: Mapping[str, _Pair]) -> list[Path]:
    pem = serialization.Encoding.PEM
    files: dict[Path, tuple[bytes, int]] = {}
    for name, (certificate, key) in pairs.items():
        files[directory / f"{name}.pem"] = certificate.public_bytes(pem), CERTIFICATE_MODE
        files[directory / f"{name}.key"] = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()), KEY_MODE
    if taken := [path for path in files if path.exists()]:
        raise BadRequest(f"{taken[0]} exists, and nothing is overwritten; to renew it, name a new directory and --signed-by {directory}")
    directory.mkdir(parents=True, exist_ok=True)
    written: list[Path] = []
    try:
        for path, (content, mode) in files.items():
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                written.append(path)
                file.write(content)
    except BaseException:
        for path in written:
            path.unlink()
        raise
    return written
