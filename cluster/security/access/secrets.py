"""Tokens and passwords. Only their digests are replicated. The digest is computed by the client that sets the secret."""

import asyncio
import hashlib
import hmac
import secrets
import unicodedata
from concurrent.futures import ThreadPoolExecutor

from quorate.cluster.security.tls.credentials import TOKEN_PREFIX
from quorate.errors import BadRequest, Overloaded

TOKEN_BYTES = 32
DIGEST_BYTES = 32
SALT_BYTES = 16
PASSWORD_LENGTH_MIN, SECRET_LENGTH_MAX = 12, 1_024
CHECKS_MAX = 32
"""The maximum number of password checks that can be queued for the worker thread. Each check takes about a tenth of a second."""
VERIFIED_MAX = 10_000
"""The maximum number of successful password checks that are cached. It equals the maximum number of users."""


def new_token() -> str:
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def token_digest(token: str) -> bytes:
    """Returns the digest of a token. Tokens are random, so a fast hash is sufficient."""
    return hashlib.sha256(token.encode(errors="replace")).digest()


def password_digest(password: str) -> bytes:
    """Returns a new salt followed by the salted hash. Raises BadRequest if the password is too short or too long."""
    if not PASSWORD_LENGTH_MIN <= len(password) <= SECRET_LENGTH_MAX:
        raise BadRequest(f"the password must be {PASSWORD_LENGTH_MIN} to {SECRET_LENGTH_MAX} characters long")
    return _salted(password, secrets.token_bytes(SALT_BYTES))


class PasswordChecker:
    """Verifies passwords in one worker thread, off the event loop.

    A correct password is cached as a keyed hash, in memory only. Concurrent logins with the same password share one check.
    """

    def __init__(self) -> None:
        self._key = secrets.token_bytes(DIGEST_BYTES)
        self._verified: set[bytes] = set()
        self._checks: dict[bytes, asyncio.Future[bytes]] = {}
        self._thread = ThreadPoolExecutor(1, "passwords")

    async def matches(self, password: str, digest: bytes) -> bool:
        """Returns True if a password matches a digest. An empty digest never matches, but takes as long to check as a real one. Raises
        Overloaded if too many checks are queued.
        """
        keyed = digest + hmac.digest(self._key, password.encode(), "sha256")
        if keyed in self._verified:
            return True
        check = self._checks.get(keyed)
        if check is None:
            if len(self._checks) >= CHECKS_MAX:
                raise Overloaded(f"{CHECKS_MAX} password checks are already queued; try again, or use a token")
            check = self._checks[keyed] = asyncio.wrap_future(self._thread.submit(_salted, password, digest[:SALT_BYTES]))
            check.add_done_callback(lambda _: self._checks.pop(keyed))
        if not hmac.compare_digest(await asyncio.shield(check), digest):
            return False
        if len(self._verified) >= VERIFIED_MAX:
            self._verified.clear()
        self._verified.add(keyed)
        return True


def _salted(password: str, salt: bytes) -> bytes:
    """Hashes a password with scrypt (RFC 7914). The text is normalized first, because accented characters can be composed in two ways."""
    return salt + hashlib.scrypt(unicodedata.normalize("NFC", password).encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=DIGEST_BYTES)
