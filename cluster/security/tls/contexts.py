"""SSL contexts, built from files that can be replaced at any time.

Changed files are loaded into new contexts, which replace the old contexts only if loading succeeds. A context is never modified in place.
Loading a mismatched key would break the context, and there is no way to remove a CA from it.
"""

import os
import shlex
import ssl
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

from quorate.cluster.security.tls.pem import CERTIFICATE, KEY, PemFile
from quorate.errors import BadRequest
from quorate.platforms import permissions_of_others

AUTHORITY = "authority"
FLIGHTS = 3
"""The maximum number of flights (groups of handshake messages) that each side sends in a TLS handshake."""
UNKNOWN_ISSUER_CODES = (19, 20)
"""OpenSSL's X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN and X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY."""
UNKNOWN_ISSUER = ": it was signed by a different CA, or its file lacks the intermediate certificates"


class TlsFiles(NamedTuple):
    """The paths of the PEM files. `authority` can contain several CAs. If `key` is None, the key is read from the certificate file."""

    authority: Path
    certificate: Path | None = None
    key: Path | None = None

    @staticmethod
    def in_directory(directory: Path, name: str) -> TlsFiles:
        """Returns the files of a node or user, with the names that `quorate certificates create` uses."""
        return TlsFiles(directory / f"{AUTHORITY}.pem", directory / f"{name}.pem", directory / f"{name}.key")

    def context(self, *, is_server: bool, verify: ssl.VerifyMode = ssl.CERT_REQUIRED) -> ssl.SSLContext:
        """Returns an SSL context that trusts only the CAs in these files. The context does not verify the peer's name, so the caller must
        do that. If a file is unusable, raises BadRequest with the file's name.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = verify
        if is_server:
            context.num_tickets = 0  # Session tickets cost a quarter of a handshake, and asyncio clients cannot resume sessions.
        return self.load_into(context)

    def load_into(self, context: ssl.SSLContext) -> ssl.SSLContext:
        # This flag allows an intermediate CA to be a trust anchor, without trusting its root CA or the root's other intermediates.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        with _as_bad_request(f"{self.authority} cannot be used as a CA certificate"):
            authorities = PemFile.read(self.authority, CERTIFICATE)
            with authorities.for_openssl(authorities.of_kind(CERTIFICATE)) as file:
                context.load_verify_locations(file)
        if self.certificate is not None:
            key = self.key or self.certificate
            with _as_bad_request(f"the certificate {self.certificate} cannot be used with the key in {key}"):
                chain, keys = PemFile.read(self.certificate, CERTIFICATE), PemFile.read(key, KEY)
                with chain.for_openssl(chain.leaf_first()) as chain_file, keys.for_openssl(keys.of_kind(KEY)) as key_file:
                    context.load_cert_chain(chain_file, key_file, password=_refuse_passphrase)
                if permissions_of_others(key.stat().st_mode) & stat.S_IROTH:
                    raise BadRequest(f"the key {key} is world-readable: run `chmod o-r {shlex.quote(str(key))}`")
        return context


class FileReloader[T]:
    """Caches the result of `load`, and calls `load` again when one of the files changes. Raises BadRequest if the initial load fails."""

    def __init__(self, files: TlsFiles, load: Callable[[TlsFiles], T]) -> None:
        self._files = files
        self._load = load
        self._seen = self._versions()
        self._loaded = load(files)
        self.problem = ""
        """The reason why the current files could not be loaded, or an empty string if they are in use."""

    def current(self) -> T:
        if self._versions() != self._seen:
            self.reload()
        return self._loaded

    def reload(self) -> None:
        self._seen = self._versions()
        try:
            self._loaded, self.problem = self._load(self._files), ""
        except BadRequest as error:
            self.problem = error.message

    def _versions(self) -> list[object]:
        return [_version(path) for path in self._files if path is not None]


def handshake_in_memory(dialing: ssl.SSLContext, accepting: ssl.SSLContext) -> ssl.SSLObject:
    """Runs a handshake in memory and returns the server side. Raises SSLError if either side rejects the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = dialing.wrap_bio(back, there), accepting.wrap_bio(there, back, server_side=True)
    for side in (client, server) * FLIGHTS:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server


def reason_of(error: OSError) -> str:
    """Returns OpenSSL's description of an error, without its codes and line numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message + (UNKNOWN_ISSUER if error.verify_code in UNKNOWN_ISSUER_CODES else "")
    if isinstance(error, ssl.SSLError):
        return (error.reason or "no PEM certificate or key found").lower().replace("_", " ")
    return error.strerror or str(error) or "the peer closed the connection"


def _version(path: Path) -> object:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns


def _refuse_passphrase() -> NoReturn:
    """Rejects an encrypted key. Otherwise OpenSSL would prompt on the terminal and block the event loop."""
    raise OSError("the private key has a passphrase, which is not supported; use `openssl pkey` to make a copy without it")


@contextmanager
def _as_bad_request(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadRequest(f"{what}: {reason_of(error)}") from None
