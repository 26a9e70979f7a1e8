"""Certificates as a company's authorities issue them. It shares no code with the product."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from quorate.cluster.security.tls.contexts import TlsFiles


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: object

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def ends_unix_s(self) -> int:
        return int(self.certificate.not_valid_after_utc.timestamp())

    def key_bytes(self, form=PrivateFormat.PKCS8, encoding=Encoding.PEM) -> bytes:
        return self.key.private_bytes(encoding, form, NoEncryption())


def issue(name, by=None, names=(), *, days=365, key=None, extensions=(), strict=False) -> Issued:
    """Issues a certificate. Without `names`, it is an authority, and without `by`, it is a root.

    A `strict` certificate has the extensions that the default TLS context requires.
    """
    key, now = key or ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name.from_rfc4514_string(name if "=" in name else f"CN={name}")
    issuer, signer = (by.certificate.subject, by.key) if by else (subject, key)
    ends = now + timedelta(days=days)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), now - timedelta(days=9), ends)
    builder = builder.add_extension(x509.BasicConstraints(not names, None), critical=strict)
    if strict:
        usage = x509.KeyUsage(True, False, False, False, False, not names, not names, False, False)
        own, signers = x509.SubjectKeyIdentifier.from_public_key, x509.AuthorityKeyIdentifier.from_issuer_public_key
        extensions = [*extensions, usage, own(key.public_key()), signers(signer.public_key())]
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(_general_name, names)), critical=False)
    return Issued(builder.sign(signer, None if isinstance(signer, ed25519.Ed25519PrivateKey) else hashes.SHA256()), key)


def save(directory: Path, name: str, chain: list[Issued], trusted: list[Issued] = ()) -> TlsFiles:
    """Writes the chain with the key of its first certificate, and `authority.pem` if any authority is given."""
    directory.mkdir(exist_ok=True)
    files = TlsFiles.in_directory(directory, name)
    files.certificate.write_bytes(b"".join(each.pem for each in chain))
    files.key.write_bytes(chain[0].key_bytes())
    files.key.chmod(0o600)
    if trusted:
        files.authority.write_bytes(b"".join(each.pem for each in trusted))
    return files


def _general_name(name: str) -> x509.GeneralName:
    if name.startswith("quorate:"):
        return x509.UniformResourceIdentifier(name)
    return x509.IPAddress(ip_address(name)) if name[0].isdigit() else x509.DNSName(name)
