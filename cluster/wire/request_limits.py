"""Rejects a request that is too large or cannot be encoded, before the request is copied or sent. A request that is rejected here has no
effect.
"""

from collections.abc import Callable, Collection, Iterable

from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.errors import BadRequest, TooLarge
lazy from quorate.units import format_size

UNENCODABLE = (OverflowError, TypeError, ValueError)
"""The exceptions that msgpack raises for an integer larger than 64 bits, an unknown type, invalid Unicode or excessive nesting."""


def exceeds(value: object, bytes_max: int, parts_of: Callable[[object], Collection[object]] | None = None) -> bool:
    """Returns True if a value's encoding is certain to exceed `bytes_max` bytes. This function copies no data, and stops counting once the
    limit is reached. `parts_of` returns what is encoded for an object of a type that msgpack lacks.
    """
    left = bytes_max
    waiting: list[Iterable[object]] = [(value,)]
    while waiting and left >= 0:
        for each in waiting.pop():
            if type(each) is bytes:  # Operations consist of bytes and integers, and `isinstance` takes several times as long.
                left -= len(each)
            elif type(each) is int:
                continue
            elif isinstance(each, (tuple, list)):
                left -= len(each)
                waiting.append(each)
            elif isinstance(each, (bytes, str, bytearray, memoryview)):
                left -= len(each)
            elif isinstance(each, dict):
                left -= len(each)
                waiting += each, dict.values(each)  # The `values` of a multi-value dict omits all but one value of each key.
            elif parts_of is not None:
                left -= len(parts := parts_of(each))
                waiting.append(parts)
    return left < 0


def check_size(value: object, what: str, bytes_max: int = COMMAND_BYTES_MAX) -> None:
    """Raises TooLarge if the value's encoding is certain to exceed `bytes_max` bytes. `what` describes the value in the error message."""
    if exceeds(value, bytes_max):
        raise too_large(what, bytes_max)


def too_large(what: str, bytes_max: int) -> TooLarge:
    return TooLarge(f"{what} is larger than the limit of {format_size(bytes_max, 'precise')} ({bytes_max} bytes)")


def unencodable(error: Exception) -> BadRequest:
    """Converts one of the UNENCODABLE exceptions to the error that the caller sees."""
    if isinstance(error, OverflowError):
        return BadRequest("a number in the request is out of range: IDs, revisions and counts must be integers from 0 to 2**63 - 1")
    return BadRequest(f"the request cannot be encoded: {error!s:.200}")
