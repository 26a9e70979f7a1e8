"""Ownership of sessions and leases. It is needed because their IDs are guessable, and a session replays its results to any caller.

The node that accepts a request adds a tag for the user to whatever the request creates. The tag is prefixed to a session's nonce, or stored
with a lease. The state machine only stores the tag. Sessions and leases that were created before access control was enabled have no tag.
"""

from hashlib import blake2b

MARK = b"usr"
"""The prefix that distinguishes a tag from the start of a random nonce."""
TAG_BYTES = 8
"""The size of a tag, which is half of a nonce. The other half stays random."""


def tag_of(user: str) -> bytes:
    return MARK + blake2b(user.encode(), digest_size=TAG_BYTES - len(MARK)).digest()


def owned_nonce(owner: bytes, nonce: bytes) -> bytes:
    """Returns a nonce that starts with the owner's tag. The result is deterministic, so a retried open request finds the
    original session.
    """
    return owner + blake2b(nonce, digest_size=len(nonce) - TAG_BYTES).digest()
