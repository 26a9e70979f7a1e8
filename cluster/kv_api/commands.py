"""The operations of the key-value service: the number, the arguments and the result of each, as values and as bytes.

A command or query is one msgpack array, [number, ...]. The rule: the common forms are the shortest. A plain put is [PUT, key,
value], a plain get is [GET, key]; options only lengthen the array. Functions such as `put` and `get` make an Operation, a plain
tuple; `encode` makes bytes of it; a transaction takes Operations. Keys and values are bytes, or text that is sent as UTF-8.

A result is a msgpack array: [0, ...] when the operation was carried out, [status, message, number] when it was refused. A refusal
changes nothing, so all of these errors are definite. A key-value pair is [key, record]; a record is [value, create_revision,
mod_revision, version] and the lease if it has one: the very bytes that the store keeps. A newer node may append fields to any of
these arrays, and refuse with a status that is not known here: `decode_...` ignores the fields, and the status becomes Refused.

Ranges are half-open, [start, end). An empty `end` is no upper bound, so ("", "") is every key. A single key is not a
range; `prefix(p)` is the range of all keys that begin with p. Revision 0 in a query means now.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple, TypeVar

from msgpack import Packer, packb, unpackb

from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.cluster.wire.request_limits import UNENCODABLE, too_large, unencodable
from quorate.errors import BadRequest, Compacted, LeaseNotFound, QuorateError, Refused, TooLarge

Operation = tuple[object, ...]
"""One command or query: its number and its arguments. Only `encode` and the state machine look inside."""

Text = str | bytes
"""Keys and values: bytes, or text that is sent as UTF-8."""

PUT = 1
DELETE = 2
DELETE_RANGE = 3
SWAP = 4
TXN = 5
LEASE_GRANT = 6
LEASE_REVOKE = 7
LEASE_EXPIRE = 8
COMPACT = 9
PREPARE = 10
FINISH = 11
LEASE_GRANT_TO = 12

GET = 16
RANGE = 17
LEASE = 18
LEASES = 19
STATS = 20
PREPARED = 21

VERSIONS = {PUT: 0, DELETE: 0, DELETE_RANGE: 0, SWAP: 0, TXN: 0, LEASE_GRANT: 0, LEASE_REVOKE: 0, LEASE_EXPIRE: 0, COMPACT: 0}
VERSIONS |= {PREPARE: 1, FINISH: 1, LEASE_GRANT_TO: 2}
"""The version (COMMANDS_VERSION) that brought each command; 0: they were there before versions. The state machine carries out none that
its log is not marked for."""

OK = 0
BAD_REQUEST = 1
TOO_LARGE = 2
COMPACTED = 3
FUTURE_REVISION = 4
LEASE_NOT_FOUND = 5
LEASE_EXISTS = 6
LIMIT_REACHED = 7
LOCKED = 8
CHANGED = 9
ROLLED_BACK = 10

_pack: Callable[[object], bytes] = Packer(autoreset=True, use_bin_type=True).pack
"""One Packer for all: it never calls back into Python, so nothing can interleave."""


def encode(operation: object) -> bytes:
    """Returns the bytes of an Operation. Raises BadRequest if an argument cannot be encoded."""
    try:
        return _pack(operation)
    except UNENCODABLE as error:
        raise unencodable(error) from None


def decode(data: bytes) -> Operation:
    """The Operation of some bytes, for tools that print commands. ValueError if they are none."""
    operation = unpackb(data, use_list=False)
    if type(operation) is not tuple or not operation or type(operation[0]) is not int:
        raise ValueError("a command is an array that begins with its operation number")
    return operation


def version_of(command: bytes) -> int | None:
    """The version that brought a command; None for an unknown one. What is no command at all is as old as any: it gets a result."""
    # A short array, and a number below 128: so `encode` begins every operation.
    if len(command) > 1 and 0x90 < command[0] < 0xA0 and command[1] < 0x80:
        return VERSIONS.get(command[1])
    return 0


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


# Refusals


class FutureRevision(QuorateError):
    """That revision does not exist yet here; read without one, or wait for it."""


class LeaseExists(QuorateError):
    """A lease with that id is alive; choose another id, or let the service choose."""


class LimitReached(QuorateError):
    """The store holds as many of these as it may; remove some first."""


class KeyLocked(Refused):
    """A distributed transaction that has not ended yet holds the key. Nothing was written; try again."""

    @property
    def began(self) -> int:
        """When the transaction that holds it began, by its branch."""
        value = self.details.get("began")
        return value if isinstance(value, int) else 0


class KeyChanged(Refused):
    """What a distributed transaction has read was changed by others since. Nothing was written; begin it again."""


_ERRORS: dict[int, type[QuorateError]] = {
    BAD_REQUEST: BadRequest,
    TOO_LARGE: TooLarge,
    FUTURE_REVISION: FutureRevision,
    LEASE_NOT_FOUND: LeaseNotFound,
    LEASE_EXISTS: LeaseExists,
    LIMIT_REACHED: LimitReached,
    CHANGED: KeyChanged,
}


def refusal(status: int, message: str, number: int = 0) -> bytes:
    """The bytes of a result that is an error."""
    packed: bytes = packb((status, message, number))
    return packed


def error_of(data: bytes) -> QuorateError | None:
    """The error that these result bytes are, or None."""
    result = unpackb(data, use_list=False)
    return _error(*result) if result[0] else None


def _error(status: int, message: str = "", number: int | None = None, *_: object) -> QuorateError:
    if number is None:
        return BadRequest("this is no answer about keys: the group has another state machine")
    if status == COMPACTED:
        return Compacted(message, revision=number)
    if status == LOCKED:
        return KeyLocked(message, began=number)
    return _ERRORS.get(status, Refused)(message)


# What results consist of


class KeyValue(NamedTuple):
    """A key as one revision saw it. `version` counts its puts since it was created, `lease` is 0 for none."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text. UnicodeDecodeError if it is none."""
        return self.value.decode()


Record = tuple[bytes, int, int, int] | tuple[bytes, int, int, int, int]
Pair = tuple[bytes, Record]
"""What a decoded result holds. Its shape is trusted: it comes from a node that has passed its handshake."""

_new_tuple = tuple.__new__


def _array(data: bytes) -> tuple[Any, ...]:
    """The whole array of a result, or its error."""
    result: tuple[Any, ...] = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    return result


def _pair(pair: Pair | None) -> KeyValue | None:
    return None if pair is None else KeyValue(pair[0], *pair[1][:5])


def _pairs(pairs: tuple[Pair, ...]) -> tuple[KeyValue, ...]:
    """As `_pair` of each, without the constructor's call, which is most of what a long range costs. 0 is the lease of one without."""
    return tuple([_new_tuple(KeyValue, (pair[0], *pair[1], 0)[:6]) for pair in pairs]) if pairs else ()


# put

PREVIOUS = 1
"""Flag of put and the deletes: the result carries what was there before."""
KEEP_LEASE = 2
"""Flag of put: the key stays on the lease it is on."""


def put(key: Text, value: Text, *, lease: int = 0, keep_lease: bool = False, previous: bool = False) -> Operation:
    """Set a key. `lease` ties it to a lease, 0 to none, unless `keep_lease`. Gives a PutResult."""
    flags = (PREVIOUS if previous else 0) | (KEEP_LEASE if keep_lease else 0)
    if lease or flags:
        return PUT, to_bytes(key), to_bytes(value), lease, flags
    return PUT, to_bytes(key), to_bytes(value)


class PutResult(NamedTuple):
    """`previous` only if it was asked for and there was one."""

    revision: int
    previous: KeyValue | None = None


def decode_put(data: bytes) -> PutResult:
    result = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    if len(result) == 2:
        return _new_tuple(PutResult, (result[1], None))
    return PutResult(result[1], _pair(result[2]))


def _put(_: int, revision: int, previous: Pair | None = None, *__: object) -> PutResult:
    return PutResult(revision, _pair(previous))


# delete, delete_range


def delete(key: Text, *, previous: bool = False) -> Operation:
    """Remove a key; an absent one is no error. Gives a DeleteResult."""
    return (DELETE, to_bytes(key), PREVIOUS) if previous else (DELETE, to_bytes(key))


def delete_range(start: Text = "", end: Text = "", *, prefix: Text | None = None, limit: int = 0, previous: bool = False) -> Operation:
    """Remove the first `limit` keys of a range, or all with 0. Refused as TooLarge where that is more than
    limits.DELETED_KEYS_MAX keys. Gives a DeleteResult."""
    return DELETE_RANGE, *bounds(start, end, prefix), limit, PREVIOUS if previous else 0


class DeleteResult(NamedTuple):
    """`revision` is the store's, raised only if something was deleted. `more`: the limit left keys in the range."""

    revision: int
    deleted: int
    more: bool
    previous: tuple[KeyValue, ...] = ()


def decode_delete(data: bytes) -> DeleteResult:
    return _delete(*_array(data))


def _delete(_: int, revision: int, deleted: int, more: bool, previous: tuple[Pair, ...], *__: object) -> DeleteResult:
    return DeleteResult(revision, deleted, more, _pairs(previous))


# get


def get(key: Text, *, revision: int = 0) -> Operation:
    """Query: one key, now or as it was at a revision. Gives a GetResult."""
    return (GET, to_bytes(key), revision) if revision else (GET, to_bytes(key))


class GetResult(NamedTuple):
    """`revision` is the store's when it was read; the next write has a higher one."""

    revision: int
    item: KeyValue | None


def decode_get(data: bytes) -> GetResult:
    result = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    return GetResult(result[1], _pair(result[2]))


def _get(_: int, revision: int, pair: Pair | None, *__: object) -> GetResult:
    return GetResult(revision, _pair(pair))


# range

KEYS_ONLY = 1
"""Flag of range: values come back empty."""
COUNT_ONLY = 2
"""Flag of range: no items, only their count."""
DESCENDING = 4
"""Flag of range: the largest key first."""
QUEUE_ENDS = 8
"""The flag of a range in a transaction that the lock clients of older releases send: see `queue_ends`."""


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
    flags = (KEYS_ONLY if keys_only else 0) | (COUNT_ONLY if count_only else 0) | (DESCENDING if descending else 0)
    return RANGE, *bounds(start, end, prefix), limit, revision, flags


def queue_ends(beginning: bytes) -> Operation:
    """In a transaction, before its writes: of the keys with this prefix that have a lease and a value, the oldest and the newest, with
    their number as `total`. The answer may also be that of a plain range, as it is before version 2. Gives a RangeResult."""
    return RANGE, *prefix(beginning), 0, 0, QUEUE_ENDS


class RangeResult(NamedTuple):
    """`total` counts all keys of the range; `more`: the limits left some out. Go on from the last key + b"\\0"."""

    revision: int
    total: int
    more: bool
    items: tuple[KeyValue, ...]


def decode_range(data: bytes) -> RangeResult:
    return _range(*_array(data))


def _range(_: int, revision: int, total: int, more: bool, pairs: tuple[Pair, ...], *__: object) -> RangeResult:
    return RangeResult(revision, total, more, _pairs(pairs))


# compare_and_swap


def compare_and_swap(key: Text, expected: Text | int | None, value: Text | None, *, lease: int = 0) -> Operation:
    """Set the key to `value` (None: delete it) if it is as expected: its value, its mod revision (an int), or absent (None or 0).
    Gives a SwapResult."""
    wanted = expected if expected is None or isinstance(expected, int) else to_bytes(expected)
    return SWAP, to_bytes(key), wanted, None if value is None else to_bytes(value), lease


class SwapResult(NamedTuple):
    """`current` is what the key holds now: the new pair if it succeeded, else what stood in the way (None: absent)."""

    succeeded: bool
    revision: int
    current: KeyValue | None


def decode_swap(data: bytes) -> SwapResult:
    _, succeeded, revision, pair, *_ = _array(data)
    return SwapResult(succeeded, revision, _pair(pair))


# transaction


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
    return TXN, comparisons, then, otherwise or []


class TxnResult(NamedTuple):
    """One result per operation of the branch that ran, in order."""

    succeeded: bool
    revision: int
    results: tuple[PutResult | DeleteResult | GetResult | RangeResult, ...]


def decode_transaction(data: bytes) -> TxnResult:
    _, succeeded, revision, nested, *_ = _array(data)
    return TxnResult(succeeded, revision, tuple([_NESTED[each[0]](*each[1]) for each in nested]))


_NESTED: dict[int, Callable[..., PutResult | DeleteResult | GetResult | RangeResult]] = {
    PUT: _put,
    DELETE: _delete,
    DELETE_RANGE: _delete,
    GET: _get,
    RANGE: _range,
}


# Leases


def lease_grant(ttl_ms: int, *, id: int = 0) -> Operation:
    """Make a lease. With id 0 the log chooses one that was never used; an id of your own is at least
    limits.CHOSEN_LEASE_ID_MIN. Gives a LeaseGranted."""
    return LEASE_GRANT, ttl_ms, id


def lease_grant_to(owner: bytes, ttl_ms: int, *, id: int) -> Operation:
    """What a node proposes for the `lease_grant` of the user with this tag."""
    return LEASE_GRANT_TO, ttl_ms, id, owner


def lease_revoke(id: int) -> Operation:
    """End a lease and delete its keys in one revision. Gives a LeaseRevoked."""
    return LEASE_REVOKE, id


def lease_expire(id: int, granted: int, term: int) -> Operation:
    """The leader of `term` found the lease that entry `granted` made overdue. Only StateMachine.due proposes it: it does
    nothing in another term, or to a later lease of the same id. Gives a LeaseRevoked."""
    return LEASE_EXPIRE, id, granted, term


def lease(id: int, *, keys: bool = False) -> Operation:
    """Query: a lease's TTL and how many keys are on it, or with `keys` which. Gives a LeaseInfo."""
    return LEASE, id, keys


def leases(*, after: int = 0) -> Operation:
    """Query: the ids of the leases above `after`, in order, as many as one reply holds. Gives a LeaseList."""
    return LEASES, after


class LeaseGranted(NamedTuple):
    """The lease lives at least `ttl_ms` after its grant or its last keep-alive."""

    id: int
    ttl_ms: int


class LeaseRevoked(NamedTuple):
    """It is gone, and `deleted` keys with it."""

    revision: int
    deleted: int


class LeaseInfo(NamedTuple):
    """`keys` only if they were asked for."""

    id: int
    ttl_ms: int
    key_count: int
    keys: tuple[bytes, ...] = ()


class LeaseList(NamedTuple):
    """`more`: ask again after the last id."""

    ids: tuple[int, ...]
    more: bool


def decode_lease_grant(data: bytes) -> LeaseGranted:
    return _plain(data, LeaseGranted)


def decode_lease_revoke(data: bytes) -> LeaseRevoked:
    return _plain(data, LeaseRevoked)


def decode_lease(data: bytes) -> LeaseInfo:
    return _plain(data, LeaseInfo)


def decode_leases(data: bytes) -> LeaseList:
    return _plain(data, LeaseList)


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
    return PREPARE, id, began, reads, ranges, writes


def finish(id: str, began: int, *, commit: bool) -> Operation:
    """Carry out the decision: make the writes in one revision or drop them, and unlock. A rollback also makes a `prepare` that comes
    later fail. Gives a FinishResult, the same one each time."""
    return FINISH, id, began, commit


def prepared(*, after: str = "") -> Operation:
    """Query: the ids of the branches above `after` that are prepared, in order. Gives a PreparedList."""
    return PREPARED, after


class BranchOutcome(IntEnum):
    """What a store holds of a branch in the end."""

    COMMITTED = 1
    ROLLED_BACK = 2
    UNKNOWN = 3
    """It was to be committed, and was never prepared."""


class FinishResult(NamedTuple):
    """`revision` is that of the commit, 0 without one or once it is no longer known."""

    outcome: BranchOutcome
    revision: int


class PreparedList(NamedTuple):
    """`more`: ask again after the last id."""

    ids: tuple[str, ...]
    more: bool


def decode_prepare(data: bytes) -> None:
    _array(data)


def decode_finish(data: bytes) -> FinishResult:
    outcome, revision = _array(data)[1:3]
    return FinishResult(BranchOutcome(outcome), revision)


def decode_prepared(data: bytes) -> PreparedList:
    return _plain(data, PreparedList)


# compact, stats


def compact(revision: int) -> Operation:
    """Forget the history before `revision`: reads at it still work, reads below are Compacted. Gives a CompactResult."""
    return COMPACT, revision


class CompactResult(NamedTuple):
    """Reads from `compacted` on and watches from the revision after it still work."""

    revision: int
    compacted: int


def decode_compact(data: bytes) -> CompactResult:
    return _plain(data, CompactResult)


def stats() -> Operation:
    """Query: sizes and revisions. Gives a Stats."""
    return (STATS,)


class Stats(NamedTuple):
    """`bytes` counts keys and records, `history_events` and `history_bytes` what is kept of the past."""

    revision: int
    compacted: int
    keys: int
    bytes: int
    leases: int
    history_events: int
    history_bytes: int


def decode_stats(data: bytes) -> Stats:
    return _plain(data, Stats)


Plain = TypeVar("Plain", LeaseGranted, LeaseRevoked, LeaseInfo, LeaseList, PreparedList, CompactResult, Stats)


def _plain(data: bytes, kind: type[Plain]) -> Plain:
    """A result whose fields stand in the order of its type."""
    return kind(*_array(data)[1 : len(kind._fields) + 1])


# watch


def watch(start: bytes, end: bytes, *, from_revision: int = 0, previous: bool = False) -> Operation:
    """Changes of [start, end), or of all keys from `start` on if `end` is empty. `from_revision` 0: all that come after now."""
    return (start, end, from_revision, previous)


class WatchEvent(NamedTuple):
    """One change. `current` is None if the key was deleted; `previous` only if it was asked for and there was one."""

    revision: int
    key: bytes
    current: KeyValue | None
    previous: KeyValue | None = None


class WatchBatch(NamedTuple):
    """With this batch everything up to `revision` has been delivered: resume from `revision + 1`. After a batch that ends
    within a revision, its `revision` is the one before: resume there, and skip as many events of the next as you have seen."""

    revision: int
    events: tuple[WatchEvent, ...]


def decode_batch(data: bytes) -> WatchBatch:
    """What a watch delivers; a batch is never an error."""
    revision, rows, *_ = unpackb(data, use_list=False)
    return WatchBatch(revision, tuple(_event(*row) for row in rows))


def _event(revision: int, key: bytes, record: Record | None, previous: Record | None, *_: object) -> WatchEvent:
    current = None if record is None else KeyValue(key, *record[:5])
    return WatchEvent(revision, key, current, None if previous is None else KeyValue(key, *previous[:5]))
