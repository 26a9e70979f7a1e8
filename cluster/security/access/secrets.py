"""Tokens and passwords. The rule: only their digests are replicated, and whoever sets one computes its digest."""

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
"""Passwords that wait for the one thread; each takes it about a tenth of a second."""
PROVEN_MAX = 10_000
"""One for each user that there can be."""


def new_token() -> str:
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def token_digest(token: str) -> bytes:
    """A token is random, so a fast hash is enough."""
    return hashlib.sha256(token.encode(errors="replace")).digest()


def password_digest(password: str) -> bytes:
    """A new salt, and the hash with it. BadRequest if the password is too short or too long."""
    if not PASSWORD_LENGTH_MIN <= len(password) <= SECRET_LENGTH_MAX:
        raise BadRequest(f"a password has {PASSWORD_LENGTH_MIN} to {SECRET_LENGTH_MAX} characters")
    return _salted(password, secrets.token_bytes(SALT_BYTES))


class PasswordChecker:
    """Checks in one thread beside the event loop. A password that was right is remembered by a keyed hash, in memory alone, and all who
    come with the same one at the same time share one check."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(DIGEST_BYTES)
        self._proven: set[bytes] = set()
        self._checks: dict[bytes, asyncio.Future[bytes]] = {}
        self._thread = ThreadPoolExecutor(1, "passwords")

    async def matches(self, password: str, digest: bytes) -> bool:
        """An empty digest matches nothing, and that takes as long to find out. Overloaded."""
        keyed = digest + hmac.digest(self._key, password.encode(), "sha256")
        if keyed in self._proven:
            return True
        check = self._checks.get(keyed)
        if check is None:
            if len(self._checks) >= CHECKS_MAX:
                raise Overloaded(f"{CHECKS_MAX} passwords wait to be checked; try again, or use a token")
            check = self._checks[keyed] = asyncio.wrap_future(self._thread.submit(_salted, password, digest[:SALT_BYTES]))
            check.add_done_callback(lambda _: self._checks.pop(keyed))
        if not hmac.compare_digest(await asyncio.shield(check), digest):
            return False
        if len(self._proven) >= PROVEN_MAX:
            self._proven.clear()
        self._proven.add(keyed)
        return True


def _salted(password: str, salt: bytes) -> bytes:
    """scrypt, RFC 7914. Keyboards compose accents in two ways, so the text is normalised."""
    return salt + hashlib.scrypt(unicodedata.normalize("NFC", password).encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=DIGEST_BYTES)
