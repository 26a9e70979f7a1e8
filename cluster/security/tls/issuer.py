"""Loads an existing CA for signing new certificates: its key, its chain, and the constraints of that chain (RFC 5280)."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa

from quorate.clock import utc_now
from quorate.cluster.security.tls.contexts import reason_of
from quorate.cluster.security.tls.pem import CERTIFICATE, KEY, PemFile
from quorate.errors import BadRequest
from quorate.inputs.files import exists

FILE_NAMES = {"authority.key": "authority.pem", "ca.key": "ca.crt", "ca-key.pem": "ca.pem", "tls.key": "tls.crt"}
"""The file names that Quorate, kubeadm, cfssl and cert-manager use for a CA's key and certificate."""

SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey


class Issuer(NamedTuple):
    """A CA and its private key."""

    chain: list[x509.Certificate]
    """The CA's certificate, followed by any certificates of its issuers that were found in the same file."""
    key: SigningKey

    @staticmethod
    def read(directory: Path) -> Issuer:
        """Reads the CA whose key is in this directory. Raises BadRequest if the CA cannot sign certificates."""
        try:
            key_name = next((name for name in FILE_NAMES if exists(directory / name)), None)
            if key_name is None:
                raise OSError(f"the directory must contain {', or '.join(f'{name} and {key}' for key, name in FILE_NAMES.items())}")
            issuer = _read(directory / FILE_NAMES[key_name], directory / key_name)
            _check(issuer.chain)
        except OSError as error:
            reason = f"{error.filename}: {error.strerror}" if error.filename else reason_of(error)
            raise BadRequest(f"the CA in {directory} cannot sign certificates: {reason}") from None
        return issuer

    def constrains(self, kind: type[x509.GeneralName]) -> bool:
        """Returns whether the CA's chain has a name constraint for this type of name, such as DNS names or URIs."""
        return any(isinstance(name, kind) for name in (*self._subtrees("permitted"), *self._subtrees("excluded")))

    def required_subject(self) -> x509.Name:
        """Returns the prefix that the CA's name constraints require in the subject of every certificate. The prefix is usually empty."""
        return next((name.value for name in self._subtrees("permitted") if isinstance(name, x509.DirectoryName)), x509.Name([]))

    def restrictions(self) -> str:
        """Describes the name constraints for an error message."""
        listed = {kind: ", ".join(str(name.value) for name in self._subtrees(kind)) for kind in ("permitted", "excluded")}
        described = " and ".join(f"the {kind} names are {names}" for kind, names in listed.items() if names)
        return described or "check the extended key usage and the path length in the CA's chain"

    def _subtrees(self, kind: str) -> list[x509.GeneralName]:
        constraints = (extension_of(each, x509.NameConstraints) for each in self.chain)
        return [name for each in constraints if each is not None for name in getattr(each, f"{kind}_subtrees") or ()]


def certificates_in(path: Path) -> list[x509.Certificate]:
    """Returns the certificates in a file. Raises OSError with the reason if the file has no usable certificates."""
    blocks = PemFile.read(path, CERTIFICATE).of_kind(CERTIFICATE)
    if any(block.label.startswith("TRUSTED") for block in blocks):
        raise OSError(f"{path.name} contains OpenSSL trust settings; use `openssl x509` to make a copy without them")
    try:
        return x509.load_pem_x509_certificates("".join(block.text for block in blocks).encode())
    except ValueError:
        raise OSError(f"a certificate in {path.name} is corrupt") from None


def extension_of[Extension: x509.ExtensionType](certificate: x509.Certificate, kind: type[Extension]) -> Extension | None:
    return next((each.value for each in certificate.extensions if isinstance(each.value, kind)), None)


def _read(certificate_path: Path, key_path: Path) -> Issuer:
    # A renewed CA can appear in the file twice. Prefer the certificate that expires later.
    certificates = sorted(certificates_in(certificate_path), key=lambda each: each.not_valid_after_utc, reverse=True)
    try:
        key = serialization.load_pem_private_key(PemFile.read(key_path, KEY).of_kind(KEY)[0].text.encode(), None)
    except TypeError:
        raise OSError(f"{key_path.name} has a passphrase; use `openssl pkey` to make a copy without it") from None
    except ValueError, UnsupportedAlgorithm:
        raise OSError(f"the key in {key_path.name} is corrupt or of an unsupported type") from None
    chain = [each for each in certificates if each.public_key() == key.public_key()][:1]
    if not chain or not isinstance(key, SigningKey):
        raise OSError(
            f"the key in {key_path.name} does not match any certificate in {certificate_path.name}, or it is not an ECDSA, RSA or EdDSA key"
        )
    while chain[-1].issuer != chain[-1].subject:
        above = next((each for each in certificates if each not in chain and _has_signed(each, chain[-1])), None)
        if above is None:
            break
        chain.append(above)
    return Issuer(chain, key)


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def _check(chain: list[x509.Certificate]) -> None:
    constraints = extension_of(chain[0], x509.BasicConstraints)
    if constraints is not None and not constraints.ca:
        raise OSError(f"{chain[0].subject.rfc4514_string() or 'its certificate'} is not a CA (CA:FALSE)")
    for each in chain:
        if each.not_valid_after_utc < utc_now():
            raise OSError(f"{each.subject.rfc4514_string()} expired on {each.not_valid_after_utc:%F}; renew or replace the CA")
