"""The credentials of a client for a cluster that uses TLS: the CA that it trusts, and its own identity."""

import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from quorate.cluster.security.tls.connecting import Connector
from quorate.cluster.security.tls.contexts import FileReloader, TlsFiles
from quorate.errors import BadRequest
from quorate.inputs.arguments import check_flags
from quorate.inputs.files import SECRET_BYTES_MAX, InputTooLarge, exists, expand_path, read_text

TOKEN_PREFIX = "quorate_"
"""The prefix of every token. It lets secret scanners recognize leaked tokens."""
LIKE_A_TOKEN = re.compile(TOKEN_PREFIX + r"[\w-]{32,}")
FILES = ("authority", "certificate", "key", "token_file", "password_file")
VARIABLES = {name: f"QUORATE_{name.upper()}" for name in (*FILES, "user")}
"""The name of the environment variable for each field of `Credentials`. None of these variables contains a secret."""


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """The TLS and authentication settings of a client.

    Setting `authority` enables TLS. The client authenticates with a certificate, a token, or a user name and password. The files are read
    again for each connection, so they can be replaced while the client is running.

    Raises:
        BadRequest: The combination of fields is invalid, such as a token without `authority`, or both a token and a password.

    Example:
        ```python
        credentials = quorate.Credentials(authority="certs/authority.pem", certificate="certs/alice.pem")
        client = quorate.connect("db1:7001", credentials=credentials)
        ```
    """

    authority: str | Path | None = None
    """The path of a PEM file with the certificate authority (CA) that signed the nodes' certificates."""
    certificate: str | Path | None = None
    """The path of a PEM file with the client certificate."""
    key: str | Path | None = None
    """The path of the client certificate's private key. By default, the client looks for a file with the certificate's name and the suffix
    `.key`. If there is no such file, it reads the key from the certificate file.
    """
    token_file: str | Path | None = None
    """The path of a file that contains an access token."""
    token: str | None = field(default=None, repr=False)
    """An access token. It takes precedence over `token_file`."""
    user: str | None = None
    """The user name for password authentication."""
    password_file: str | Path | None = None
    """The path of a file that contains the user's password."""
    password: str | None = field(default=None, repr=False)
    """The user's password. It takes precedence over `password_file`."""
    accepts_plain: bool = False
    """True to fall back to plaintext for nodes that do not use TLS yet. This option is meant for use while TLS is being rolled out. Secrets
    are never sent in plaintext.
    """

    def __post_init__(self) -> None:
        check_flags(accepts_plain=self.accepts_plain)
        has_token, has_password = bool(self.token or self.token_file), bool(self.password or self.password_file)
        if not self.authority and (self.certificate or has_token or has_password):
            raise BadRequest(
                "authentication requires TLS: also specify the cluster's CA certificate with --authority FILE or QUORATE_AUTHORITY"
            )
        if has_token and has_password:
            raise BadRequest("specify either a token or a password, not both")
        if has_password != bool(self.user):
            raise BadRequest(
                "a user name and a password must be specified together: use --user and --password-file, or QUORATE_USER and "
                "QUORATE_PASSWORD_FILE"
            )
        for name in FILES:  # The working directory may change before the client reconnects.
            if path := getattr(self, name):
                try:
                    object.__setattr__(self, name, type(path)(expand_path(path).absolute()))
                except ValueError as error:
                    raise BadRequest(f"{name}: {error}") from None

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Credentials:
        """Reads credentials from environment variables.

        The variables are `QUORATE_AUTHORITY`, `QUORATE_CERTIFICATE`, `QUORATE_KEY`, `QUORATE_TOKEN_FILE`, `QUORATE_USER` and
        `QUORATE_PASSWORD_FILE`.

        Args:
            environment: The variables to read. Defaults to `os.environ`.

        Returns:
            The credentials, which are empty if none of the variables is set.
        """
        return cls(
            **{name: environment.get(variable, "").rstrip("\r\n") or None for name, variable in VARIABLES.items()}, accepts_plain=False
        )

    def as_environment(self) -> dict[str, str]:
        """Returns the environment variables that pass these credentials to another process. `token` and `password` are never included."""
        return {variable: str(value) for name, variable in VARIABLES.items() if (value := getattr(self, name))}

    def login(self) -> tuple[str, str]:
        """Returns a pair of a user name and a secret. For token authentication, the user name is empty. If there is no password or token,
        both are empty.

        Raises:
            BadRequest: The token file or the password file cannot be read.

        :meta private:
        """
        if password := self.password or secret_in(self.password_file):
            return self.user or "", password
        return "", (self.token or secret_in(self.token_file)).strip()


def files_of(credentials: Credentials) -> TlsFiles | None:
    """Returns the TLS files of the credentials, or None if TLS is disabled."""
    if not credentials.authority:
        return None
    authority = Path(credentials.authority)
    if not credentials.certificate:
        return TlsFiles(authority)
    certificate = Path(credentials.certificate)
    key = Path(credentials.key or certificate.with_suffix(".key"))
    return TlsFiles(authority, certificate, key if credentials.key or exists(key) else None)


def connector_to(host: str, credentials: Credentials) -> Connector | None:
    """Returns a TLS connector for a host, or None if TLS is disabled. Raises BadRequest if the files cannot be used."""
    files = files_of(credentials)
    return None if files is None else Connector(_context(files).current(), [host], accepts_plain=credentials.accepts_plain)


@lru_cache
def _context(files: TlsFiles) -> FileReloader[ssl.SSLContext]:
    """Returns the reloadable SSL context for the given TLS files. All clients in the process that use those files share the context."""
    return FileReloader(files, lambda files: files.context(is_server=False))


def secret_in(path: str | Path | None) -> str:
    """Reads a secret from a file, without the byte order mark and the trailing newline that editors add."""
    if not path:
        return ""
    file = Path(path)
    try:
        secret = (read_text(file, bytes_max=SECRET_BYTES_MAX) if file.is_file() else _read_once(file, file.stat().st_ino)).rstrip("\n")
    except OSError as error:
        if LIKE_A_TOKEN.fullmatch(file.name):
            raise BadRequest("expected a file name, got a token: save the token in a file and pass the file's path") from None
        raise BadRequest(f"{path}: {error.strerror}") from None
    except InputTooLarge as error:
        raise BadRequest(f"{path}: {error}") from None
    except ValueError:  # The error's message would reveal a byte of the secret.
        raise BadRequest(f"{path} is not valid UTF-8 text") from None
    if not secret:
        raise BadRequest(f"{path} is empty; it must contain a token or a password")
    return secret


@lru_cache
def _read_once(pipe: Path, inode: int) -> str:
    """Reads a secret from a pipe and caches it. Standard input or a shell's `<(command)` can be read only once, but the secret is needed
    for every connection.
    """
    return read_text(pipe, bytes_max=SECRET_BYTES_MAX)
