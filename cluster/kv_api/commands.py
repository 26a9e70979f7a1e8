"""Builds the commands and queries of the key-value service.

Functions such as `put` and `get` return an Operation, which is a plain tuple. `encode` makes bytes of it, and a transaction takes
Operations. Keys and values are bytes, or text that is sent as UTF-8.

Ranges are half-open, [start, end). An empty `end` is no upper bound, so ("", "") is every key. A single key is not a
range; `prefix(p)` is the range of all keys that begin with p. Revision 0 in a query means now.
"""

from collections.abc import Callable
from enum import IntEnum

from msgpack import Packer

from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import GET, PUT
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.cluster.wire.request_limits import UNENCODABLE, too_large, unencodable
from quorate.errors import BadRequest

Operation = tuple[object, ...]
"""One command or query: its number and its arguments. Only `encode` and the state machine look inside."""

Text = str | bytes
"""Keys and values: bytes, or text that is sent as UTF-8."""

_pack: Callable[[object], bytes] = Packer(autoreset=True, use_bin_type=True).pack
"""One Packer for all: it never calls back into Python, so nothing can interleave."""


def encode(operation: object) -> bytes:
    """Returns the bytes of an Operation. Raises BadRequest if an argument cannot be encoded."""
    try:
        return _pack(operation)
    except UNENCODABLE as error:
        raise unencodable(error) from None


def to_bytes(text: Text) -> bytes:
    """Raises BadRequest for anything but bytes and text, and TooLarge for what no request can hold."""
    if not isinstance(text, (bytes, str)):
        raise BadRequest(f"keys and values are bytes or str, not {type(text).__name__}")
    if len(text) > COMMAND_BYTES_MAX:
        raise too_large(f"a request with a key or value of {len(text)} bytes", COMMAND_BYTES_MAX)
    try:
        return text.encode() if isinstance(text, str) else text
    except UnicodeEncodeError as error:
        raise unencodable(error) from None


def prefix(beginning: bytes) -> tuple[bytes, bytes]:
    """(start, end) of the range of all keys that begin so."""
    stem = beginning.rstrip(b"\xff")
    if not stem:
        return beginning, b""  # nothing sorts after a run of 0xff: no upper bound
    return beginning, stem[:-1] + bytes((stem[-1] + 1,))


def single(key: bytes) -> tuple[bytes, bytes]:
    """(start, end) of the range that holds just this key, for watches."""
    return key, key + b"\0"


def bounds(start: Text, end: Text, beginning: Text | None) -> tuple[bytes, bytes]:
    """The range that a caller means: [start, end), or all keys with a prefix."""
    if beginning is None:
        return to_bytes(start), to_bytes(end)
    if start or end:
        raise BadRequest("give a range (start, end) or a prefix, not both")
    return prefix(to_bytes(beginning))


# Keys


def put(key: Text, value: Text, *, lease: int = 0, keep_lease: bool = False, previous: bool = False) -> Operation:
    """Set a key. `lease` ties it to a lease, 0 to none, unless `keep_lease`. Gives a PutResult."""
    flags = (codes.PREVIOUS if previous else 0) | (codes.KEEP_LEASE if keep_lease else 0)
    if lease or flags:
        return PUT, to_bytes(key), to_bytes(value), lease, flags
    return PUT, to_bytes(key), to_bytes(value)


def delete(key: Text, *, previous: bool = False) -> Operation:
    """Remove a key; an absent one is no error. Gives a DeleteResult."""
    return (codes.DELETE, to_bytes(key), codes.PREVIOUS) if previous else (codes.DELETE, to_bytes(key))


def delete_range(start: Text = "", end: Text = "", *, prefix: Text | None = None, limit: int = 0, previous: bool = False) -> Operation:
    """Remove the first `limit` keys of a range, or all with 0. Refused as TooLarge where that is more than
    limits.DELETED_KEYS_MAX keys. Gives a DeleteResult."""
    return codes.DELETE_RANGE, *bounds(start, end, prefix), limit, codes.PREVIOUS if previous else 0


def get(key: Text, *, revision: int = 0) -> Operation:
    """Query: one key, now or as it was at a revision. Gives a GetResult."""
    return (GET, to_bytes(key), revision) if revision else (GET, to_bytes(key))


def range(
    start: Text = "",
    end: Text = "",
    *,
    prefix: Text | None = None,
    limit: int = 0,
    revision: int = 0,
    keys_only: bool = False,
    count_only: bool = False,
    descending: bool = False,
) -> Operation:
    """Query: the keys of a range in order, at most `limit` (0: as many as one reply holds). Gives a RangeResult."""
    flags = (codes.KEYS_ONLY if keys_only else 0) | (codes.COUNT_ONLY if count_only else 0) | (codes.DESCENDING if descending else 0)
    return codes.RANGE, *bounds(start, end, prefix), limit, revision, flags


def compare_and_swap(key: Text, expected: Text | int | None, value: Text | None, *, lease: int = 0) -> Operation:
    """Set the key to `value` (None: delete it) if it is as expected: its value, its mod revision (an int), or absent (None or 0).
    Gives a SwapResult."""
    wanted = expected if expected is None or isinstance(expected, int) else to_bytes(expected)
    return codes.SWAP, to_bytes(key), wanted, None if value is None else to_bytes(value), lease


# Transactions


class Target(IntEnum):
    """What of a key a transaction compares. An absent key has version, revisions and lease 0, and no value."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Relation(IntEnum):
    """How. A value that is absent differs from every value and is neither less nor greater."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


Comparison = tuple[int, bytes, int, bytes | int]
"""(target, key, relation, operand): the operand is bytes for Target.VALUE and an int otherwise."""


def compare(key: bytes, target: Target, relation: Relation, operand: bytes | int) -> Comparison:
    """One condition of a transaction."""
    return int(target), key, int(relation), operand


def absent(key: Text) -> Comparison:
    """The condition that a key does not exist."""
    return compare(to_bytes(key), Target.VERSION, Relation.EQUAL, 0)


def transaction(comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None) -> Operation:
    """If all comparisons hold do `then`, else `otherwise`, as one write with one revision. Both are lists of put, delete,
    delete_range, get and range at revision 0; each sees the ones before it. Gives a TxnResult."""
    return codes.TXN, comparisons, then, otherwise or []


# Leases


def lease_grant(ttl_ms: int, *, id: int = 0) -> Operation:
    """Make a lease. With id 0 the log chooses one that was never used; an id of your own is at least
    limits.CHOSEN_LEASE_ID_MIN. Gives a LeaseGranted."""
    return codes.LEASE_GRANT, ttl_ms, id


def lease_grant_to(owner: bytes, ttl_ms: int, *, id: int) -> Operation:
    """What a node proposes for the `lease_grant` of the user with this tag."""
    return codes.LEASE_GRANT_TO, ttl_ms, id, owner


def lease_revoke(id: int) -> Operation:
    """End a lease and delete its keys in one revision. Gives a LeaseRevoked."""
    return codes.LEASE_REVOKE, id


def lease_expire(id: int, granted: int, term: int) -> Operation:
    """The leader of `term` found the lease that entry `granted` made overdue. Only StateMachine.due proposes it: it does
    nothing in another term, or to a later lease of the same id. Gives a LeaseRevoked."""
    return codes.LEASE_EXPIRE, id, granted, term


def lease(id: int, *, keys: bool = False) -> Operation:
    """Query: a lease's TTL and how many keys are on it, or with `keys` which. Gives a LeaseInfo."""
    return codes.LEASE, id, keys


def leases(*, after: int = 0) -> Operation:
    """Query: the ids of the leases above `after`, in order, as many as one reply holds. Gives a LeaseList."""
    return codes.LEASES, after


# Branches of distributed transactions

Seen = tuple[bytes, int]
"""A key that was read, and its mod revision then; 0 if it was absent."""
SeenRange = tuple[bytes, bytes, int, int]
"""A range that was read, (start, end), the revision it was read at, and how many keys it had."""
Write = tuple[bytes, bytes | None, int]
"""A key, the value to put or None to delete it, and the lease to tie it to or 0."""


def prepare(id: str, began: int, reads: list[Seen], ranges: list[SeenRange], writes: list[Write]) -> Operation:
    """Lock what a transaction has read and will write here, if nothing that it has read has changed, until `finish`. `id` names the
    branch, `began` is when its transaction began: of two that meet, the older one goes first. KeyLocked, KeyChanged; Refused once it
    was rolled back. The result has no fields."""
    return codes.PREPARE, id, began, reads, ranges, writes


def finish(id: str, began: int, *, commit: bool) -> Operation:
    """Carry out the decision: make the writes in one revision or drop them, and unlock. A rollback also makes a `prepare` that comes
    later fail. Gives a FinishResult, the same one each time."""
    return codes.FINISH, id, began, commit


def prepared(*, after: str = "") -> Operation:
    """Query: the ids of the branches above `after` that are prepared, in order. Gives a PreparedList."""
    return codes.PREPARED, after


# History and watches


def compact(revision: int) -> Operation:
    """Forget the history before `revision`: reads at it still work, reads below are Compacted. Gives a CompactResult."""
    return codes.COMPACT, revision


def stats() -> Operation:
    """Query: sizes and revisions. Gives a Stats."""
    return (codes.STATS,)


def watch(start: bytes, end: bytes, *, from_revision: int = 0, previous: bool = False) -> Operation:
    """Changes of [start, end), or of all keys from `start` on if `end` is empty. `from_revision` 0: all that come after now."""
    return (start, end, from_revision, previous)
