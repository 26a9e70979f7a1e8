"""Ownership of sessions and leases. Session and lease IDs are guessable, so without an owner check any caller could use them and could read
the results that a session stores.

The node that accepts a request derives a short tag from the user name, and adds the tag to the session or lease that the request creates.
The tag is prefixed to a session's nonce, or stored with a lease. The state machine stores the tag but does not check it. Sessions and
leases that were created before access control was enabled have no tag.
"""

from hashlib import blake2b

from quorate.protocols.shared.sessions import PREFIX_BYTES

MARK = b"usr"
"""The prefix of every owner tag. It distinguishes a tag from the start of a random session nonce."""
TAG_BYTES = PREFIX_BYTES
"""The size of an owner tag. The tag occupies half of a session nonce, and the other half stays random."""


def tag_of(user: str) -> bytes:
    return MARK + blake2b(user.encode(), digest_size=TAG_BYTES - len(MARK)).digest()


def owned_nonce(owner: bytes, nonce: bytes) -> bytes:
    """Returns a session nonce that starts with the owner's tag. The result is deterministic, so a retried request to open a session finds
    the original session.
    """
    return owner + blake2b(nonce, digest_size=len(nonce) - TAG_BYTES).digest()
