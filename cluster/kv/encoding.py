"""Encodes the results of key-value operations directly from the store's records, which are already encoded as msgpack."""

from typing import Final

from quorate.cluster.kv.operations import Selection
from quorate.cluster.kv.selection import Selected
from quorate.cluster.kv.store import pack, packer, without_value
from quorate.cluster.kv.work import BYTES_PER_EFFORT, Work, batches
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.codes import OK

PartialResult = tuple[int, bytes]
"""An encoded result that lacks its revision, because the revision is known only at the end of a transaction. It is a pair: the length of
the result array, and the encoded fields that follow the revision.
"""

NIL: Final = b"\xc0"
"""The msgpack nil, which represents a missing key-value pair."""

_PAIR: Final = b"\x92"
_HEADERS: Final = [bytes((0x90 + size, OK)) for size in range(16)]
"""The encoded start of a successful result, for each array length: the msgpack array header, followed by the OK status."""


def result_of(partial: PartialResult, revision: int) -> bytes:
    """Inserts the revision into a `PartialResult` and returns the encoded array [0, revision, ...]."""
    size, rest = partial
    return _HEADERS[size] + pack(revision) + rest


def outcome_head(succeeded: bool, revision: int) -> bytes:
    """Encodes the result of a swap or a transaction, except for its last field."""
    return b"\x94" + pack((OK, succeeded, revision))[1:]


def pack_pair(key: bytes, record: bytes | None) -> bytes:
    """Encodes a [key, record] pair as msgpack. Returns the encoding of nil if there is no record."""
    return NIL if record is None else _PAIR + pack(key) + record


def pack_pairs(parts: list[bytes]) -> bytes:
    """Combines encoded [key, record] pairs into one encoded array."""
    header: bytes = packer.pack_array_header(len(parts))
    return header + b"".join(parts)


def range_result(count: int, more: bool, parts: list[bytes]) -> PartialResult:
    """Returns the result of a range read or of a deletion."""
    return 5, pack(count) + pack(more) + pack_pairs(parts)


def selection_result(selection: Selection, selected: Selected) -> Work[PartialResult]:
    """Encodes the result of a selection, and truncates a page at its size limit."""
    if selection.code == codes.GET:
        return 3, pack_pair(*selected.pairs[0]) if selected.pairs else NIL
    if not selected.pairs:
        return range_result(selected.total, selected.more, [])
    parts: list[bytes] = []
    size, keys_only = 0, selection.flags & codes.KEYS_ONLY
    for pairs in batches(selected.pairs):
        before = size
        for key, record in pairs:
            part = _PAIR + pack(key) + (without_value(record) if keys_only else record)
            size += len(part)
            if size > limits.RANGE_BYTES_MAX and parts and selection.is_page:
                return range_result(selected.total, True, parts)
            parts.append(part)
        yield len(pairs) // 2 + (size - before) // BYTES_PER_EFFORT
    return range_result(selected.total, selected.more, parts)
