"""Whose a session or a lease is. Their ids can be guessed, and a session gives its results again to whoever names it.

The node that takes a request in puts the tag of its user into what it makes: in front of a session's nonce, and beside a lease. Applying
only stores it. What was made without a user, before access was controlled, has no tag.
"""

from hashlib import blake2b

MARK = b"usr"
"""Tells a tag from the beginning of a random nonce."""
TAG_BYTES = 8
"""Half of a nonce; the other half stays random."""


def tag_of(user: str) -> bytes:
    return MARK + blake2b(user.encode(), digest_size=TAG_BYTES - len(MARK)).digest()


def owned_nonce(owner: bytes, nonce: bytes) -> bytes:
    """The same for the same nonce, so a repeated opening finds the session of the first."""
    return owner + blake2b(nonce, digest_size=len(nonce) - TAG_BYTES).digest()
