"""Short-lived tokens that a node issues in exchange for a password, and that every node can verify without storing them.

A token has the form USER:END:SIGNATURE. The signature is an HMAC of the user name, the end of the token's validity and the digest of the
user's password. A change of the password therefore revokes the token, although the token does not contain the digest.

The signing keys are replicated in the `_access` group. Each key expires, because a backup contains the keys together with the digests and
would otherwise allow its reader to forge tokens forever. A key is replaced long before it expires, and tokens are signed with the oldest
usable key. As a result, even a lagging node knows the key of a new token.
"""

import hmac
from collections.abc import Sequence
from typing import NamedTuple

TOKEN_LIFE_S = 3_600
"""How long a token can be used to log in on a new connection. It must be far longer than the difference between the nodes' clocks."""
KEY_LIFE_S = 86_400
"""How long a signing key is accepted. The first login in the second half of this time replaces the key."""
KEY_BYTES = 32
KEYS_MAX = 2
"""The number of keys that are stored. Because a key is replaced in the second half of its life, a third one has always expired."""


class SigningKey(NamedTuple):
    """A key that signs tokens."""

    secret: bytes
    ends_unix_s: int


def key_for_signing(keys: Sequence[SigningKey], now_s: int) -> SigningKey | None:
    """Returns the oldest key that outlives a token that is issued now, or None if there is no such key."""
    return next((key for key in keys if key.ends_unix_s >= now_s + TOKEN_LIFE_S), None)


def needs_new_key(keys: Sequence[SigningKey], now_s: int) -> bool:
    return not keys or keys[-1].ends_unix_s - now_s < KEY_LIFE_S // 2


def issue(key: SigningKey, user: str, password_digest: bytes, now_s: int) -> str:
    claim = f"{user}:{now_s + TOKEN_LIFE_S}"
    return f"{claim}:{_signature(key, claim, password_digest).decode()}"


def claimed_user(token: str) -> str:
    """Returns the user name in a token, which is not verified yet. Returns an empty string if the text is not a signed token."""
    return token.partition(":")[0] if token.count(":") == 2 and token.isascii() else ""


def is_valid(token: str, keys: Sequence[SigningKey], password_digest: bytes, now_s: int) -> bool:
    """Returns True if a token was issued for this password with a key that is still accepted, and has not expired."""
    claim, _, signature = token.rpartition(":")
    accepted = (key for key in keys if now_s < key.ends_unix_s)
    if not (password_digest and any(hmac.compare_digest(_signature(key, claim, password_digest), signature.encode()) for key in accepted)):
        return False
    end = claim.partition(":")[2]
    return end.isdecimal() and now_s < int(end)


def _signature(key: SigningKey, claim: str, password_digest: bytes) -> bytes:
    # The digest has a fixed length, so no other pair of a digest and a claim gives the same message.
    return hmac.digest(key.secret, password_digest + claim.encode(), "sha256").hex().encode()
