"""OpenSSL's contexts, made of files that may be exchanged at any moment.

The rule: new files make new contexts, which replace the old ones only once they work. Loading a key that does not fit into a context in
use would leave that context broken, and an authority cannot be taken out of one.
"""

import os
import ssl
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Generic, NamedTuple, NoReturn, TypeVar

from quorate.cluster.wire.errors import BadRequest

T = TypeVar("T")

AUTHORITY = "authority"


class TlsFiles(NamedTuple):
    """In PEM. `authority` may hold several; without `key`, the key is in the file of the certificate."""

    authority: Path
    certificate: Path | None = None
    key: Path | None = None

    @staticmethod
    def in_directory(directory: Path, name: str) -> "TlsFiles":
        """Of this node or user, as `quorate certificates create` names them."""
        return TlsFiles(directory / f"{AUTHORITY}.pem", directory / f"{name}.pem", directory / f"{name}.key")

    def context(self, *, is_server: bool, verify: ssl.VerifyMode = ssl.CERT_REQUIRED) -> ssl.SSLContext:
        """It trusts the authorities of these files alone, and leaves names to the caller. BadRequest names the file that is wrong."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = verify
        if is_server:
            context.num_tickets = 0  # they cost a quarter of a handshake, and clients of asyncio cannot resume
        return self.load_into(context)

    def load_into(self, context: ssl.SSLContext) -> ssl.SSLContext:
        with _naming(f"{self.authority} cannot be used as authority"):
            context.load_verify_locations(self.authority)
        if self.certificate is not None:
            key = self.key or self.certificate
            with _naming(f"the certificate {self.certificate} cannot be used with the key in {key}"):
                context.load_cert_chain(self.certificate, key, password=_refuse_passphrase)
                if key.stat().st_mode & stat.S_IROTH:
                    raise BadRequest(f"everybody on this machine can read the key {key}: run `chmod o-r {key}`")
        return context


class Reloading(Generic[T]):
    """What `load` makes of the files, made again when one of them has changed. BadRequest if they cannot be used at first."""

    def __init__(self, files: TlsFiles, load: Callable[[TlsFiles], T]) -> None:
        self._files = files
        self._load = load
        self._seen = self._versions()
        self._loaded = load(files)
        self.problem = ""
        """Why the files as they are now are not in use; empty if they are."""

    def current(self) -> T:
        if (versions := self._versions()) != self._seen:
            self._seen = versions
            self.reload()
        return self._loaded

    def reload(self) -> None:
        try:
            self._loaded, self.problem = self._load(self._files), ""
        except BadRequest as error:
            self.problem = error.message

    def _versions(self) -> list[object]:
        return [_version(path) for path in self._files if path is not None]


def reason_of(error: OSError) -> str:
    """In OpenSSL's words, without its codes and line numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError):
        return (error.reason or "no certificate or key in PEM").lower().replace("_", " ")
    return error.strerror or str(error) or "the other side closed the connection"


def _version(path: Path) -> object:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns


def _refuse_passphrase() -> NoReturn:
    """OpenSSL would ask at the terminal, and hold up the event loop."""
    raise OSError("the key has a passphrase; remove it with `openssl pkey`")


@contextmanager
def _naming(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadRequest(f"{what}: {reason_of(error)}") from None
