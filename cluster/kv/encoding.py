"""Encodes the results of key-value operations directly from the store's records, which are already encoded as msgpack."""

from itertools import islice

from quorate.cluster.kv.records import SHARD_MASK
from quorate.cluster.kv.store import Overlay, Store, pack, packer, without_value
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import OK
from quorate.cluster.kv_api.limits import RANGE_BYTES_MAX, RANGE_ITEMS_MAX

PartialResult = tuple[int, bytes]
"""An encoded result that lacks its revision, because the revision is known only at the end of a transaction. It is a pair: the length of
the result array, and the encoded fields that follow the revision.
"""

NIL = b"\xc0"
"""The msgpack nil, which represents a missing key-value pair."""

_PAIR = b"\x92"
_HEADERS = [bytes((0x90 + size, OK)) for size in range(16)]
"""The encoded start of a successful result, for each array length: the msgpack array header, followed by the OK status."""
EMPTY_RANGE: PartialResult = 5, pack(0) + pack(False) + pack(())


def result_of(partial: PartialResult, revision: int) -> bytes:
    """Inserts the revision into a `PartialResult` and returns the encoded array [0, revision, ...]."""
    size, rest = partial
    result: bytes = _HEADERS[size] + pack(revision) + rest
    return result


def pack_pair(key: bytes, record: bytes | None) -> bytes:
    """Encodes a [key, record] pair as msgpack. Returns the encoding of nil if there is no record."""
    return NIL if record is None else _PAIR + pack(key) + record


def pack_pairs(parts: list[bytes]) -> bytes:
    """Combines encoded [key, record] pairs into one encoded array."""
    header: bytes = packer.pack_array_header(len(parts))
    return header + b"".join(parts)


def get_result(key: bytes, record: bytes | None) -> PartialResult:
    return 3, pack_pair(key, record)


def range_result(store: Store, start: bytes, end: bytes, limit: int, flags: int, overlay: Overlay) -> PartialResult:
    """Returns the `PartialResult` of a range read. The `overlay` argument holds either historical records or the pending writes of a
    transaction. Its records take precedence over the store's records.
    """
    total = store.count(start, end, overlay)
    if not total:
        return EMPTY_RANGE
    if flags & codes.COUNT_ONLY:
        return 5, pack(total) + pack(False) + pack_pairs([])
    count_max = min(limit or RANGE_ITEMS_MAX, RANGE_ITEMS_MAX)
    parts: list[bytes] = []
    size = 0
    shards = store.records.shards
    keys_only = bool(flags & codes.KEYS_ONLY)
    for key in islice(store.keys(start, end, overlay, descending=bool(flags & codes.DESCENDING)), count_max):
        record = overlay[key] if overlay and key in overlay else shards[hash(key) & SHARD_MASK][key]
        assert record is not None, key
        part = _PAIR + pack(key) + (without_value(record) if keys_only else record)
        size += len(part)
        if size > RANGE_BYTES_MAX and parts:
            break
        parts.append(part)
    return 5, pack(total) + pack(len(parts) < total) + pack_pairs(parts)
