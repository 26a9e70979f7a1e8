"""What the response of an HTTP participant means. Nodes and applications read the responses to dtm's calls in the same way."""

from enum import Enum

ONGOING, FAILURE = b"ONGOING", b"FAILURE"


class ResponseKind(Enum):
    DONE = "done"
    REFUSED = "refused"
    WORKING = "in progress"
    UNKNOWN = "unknown"


def dtm_kind(status: int, body: bytes | frozenset[bytes]) -> ResponseKind:
    """dtm's two words count anywhere in the body, and with any status."""
    if status == 425 or ONGOING in body:
        return ResponseKind.WORKING
    if status == 409 or FAILURE in body:
        return ResponseKind.REFUSED
    return ResponseKind.DONE if status == 200 else ResponseKind.UNKNOWN
