"""What a client needs to reach a cluster that has TLS: whom it trusts, and who it is."""

import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from quorate.cluster.security.tls.connecting import Connector
from quorate.cluster.security.tls.contexts import Reloading, TlsFiles
from quorate.errors import BadRequest
from quorate.inputs.files import SECRET_BYTES_MAX, InputTooLarge, expand_path, read_text

TOKEN_PREFIX = "quorate_"
"""So that tools which look for leaked secrets can find it."""
LIKE_A_TOKEN = re.compile(TOKEN_PREFIX + r"[\w-]{32,}")
FILES = ("authority", "certificate", "key", "token_file", "password_file")
VARIABLES = {name: f"QUORATE_{name.upper()}" for name in (*FILES, "user")}
"""Of the environment, by the field that each gives. None holds a secret."""


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """With `authority` the client speaks TLS. It is the user of its `certificate`, of its token, or `user` with a password. Files are read
    again for each connection, so they may be exchanged while the client runs."""

    authority: str | Path | None = None
    certificate: str | Path | None = None
    key: str | Path | None = None
    """Left out, it is the file beside the certificate that ends in `.key`, else the certificate's own."""
    token_file: str | Path | None = None
    token: str | None = field(default=None, repr=False)
    user: str | None = None
    password_file: str | Path | None = None
    password: str | None = field(default=None, repr=False)
    accepts_plain: bool = False
    """While TLS is being turned on: do without it at nodes that do not speak it yet. They are told no secret."""

    def __post_init__(self) -> None:
        has_token, has_password = bool(self.token or self.token_file), bool(self.password or self.password_file)
        if not self.authority and (self.certificate or has_token or has_password):
            raise BadRequest("users log in over TLS only: name the cluster's authority too, with --authority FILE or QUORATE_AUTHORITY")
        if has_token and has_password:
            raise BadRequest("give a token or a password, not both")
        if has_password != bool(self.user):
            raise BadRequest(
                "a user and its password go together: give --user and --password-file, or QUORATE_USER and QUORATE_PASSWORD_FILE"
            )
        for name in FILES:  # the program may be in another directory when it connects again
            if path := getattr(self, name):
                try:
                    object.__setattr__(self, name, type(path)(expand_path(path).absolute()))
                except ValueError as error:
                    raise BadRequest(f"{name}: {error}") from None

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> "Credentials":
        """Of QUORATE_AUTHORITY, QUORATE_CERTIFICATE, QUORATE_KEY, QUORATE_TOKEN_FILE, QUORATE_USER and QUORATE_PASSWORD_FILE."""
        return cls(
            **{name: environment.get(variable, "").rstrip("\r\n") or None for name, variable in VARIABLES.items()}, accepts_plain=False
        )

    def as_environment(self) -> dict[str, str]:
        """For another process; without a token or password that is in no file."""
        return {variable: str(value) for name, variable in VARIABLES.items() if (value := getattr(self, name))}

    def login(self) -> tuple[str, str]:
        """The user and its password, or no user and the token, which may be empty. BadRequest if a file cannot be read."""
        if password := self.password or _secret_in(self.password_file):
            return self.user or "", password
        return "", (self.token or _secret_in(self.token_file)).strip()


def files_of(credentials: Credentials) -> TlsFiles | None:
    """None without TLS."""
    if not credentials.authority:
        return None
    authority = Path(credentials.authority)
    if not credentials.certificate:
        return TlsFiles(authority)
    certificate = Path(credentials.certificate)
    key = Path(credentials.key or certificate.with_suffix(".key"))
    return TlsFiles(authority, certificate, key if credentials.key or key.exists() else None)


def connector_to(host: str, credentials: Credentials) -> Connector | None:
    """None without TLS. BadRequest if the files cannot be used."""
    files = files_of(credentials)
    return None if files is None else Connector(_context(files).current(), [host], accepts_plain=credentials.accepts_plain)


@lru_cache
def _context(files: TlsFiles) -> Reloading[ssl.SSLContext]:
    """All clients of a process with the same files share one."""
    return Reloading(files, lambda files: files.context(is_server=False))


def _secret_in(path: str | Path | None) -> str:
    """Without the mark and the line end that editors add."""
    if not path:
        return ""
    file = Path(path)
    try:
        secret = (read_text(file, bytes_max=SECRET_BYTES_MAX) if file.is_file() else _read_once(file, file.stat().st_ino)).rstrip("\n")
    except OSError as error:
        if LIKE_A_TOKEN.fullmatch(file.name):
            raise BadRequest("a token was given in place of a file: put it into one, and name that") from None
        raise BadRequest(f"{path}: {error.strerror}") from None
    except InputTooLarge as error:
        raise BadRequest(f"{path}: {error}") from None
    except ValueError:  # Its message would quote a byte of the secret.
        raise BadRequest(f"{path} is no text in UTF-8") from None
    if not secret:
        raise BadRequest(f"{path} is empty; it is to hold a token or a password")
    return secret


@lru_cache
def _read_once(pipe: Path, inode: int) -> str:
    """Standard input, or the `<(command)` of a shell, has nothing left for a second connection."""
    return read_text(pipe, bytes_max=SECRET_BYTES_MAX)
