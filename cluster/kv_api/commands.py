"""Builds the commands and queries of the key-value service.

Functions such as `put` and `get` return an Operation, which is a plain tuple. An Operation can be serialized with `encode` or included in a
transaction. Keys and values are bytes, or text that is encoded as UTF-8.

Ranges are half-open: [start, end). An empty `end` means no upper bound, so ("", "") covers every key. A single key is not a range.
`prefix(p)` returns the range of all keys that start with p. In a query, revision 0 means the current revision.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any, Literal, Protocol, get_args

from msgpack import Packer

from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import GET, PUT
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.cluster.wire.request_limits import UNENCODABLE, too_large, unencodable
from quorate.errors import BadRequest
from quorate.inputs.arguments import check_choice, check_flags, require

Operation = tuple[object, ...]
"""A command or query, consisting of an operation code and arguments. It is opaque except to `encode` and the state machine."""

Text = str | bytes
"""The type of keys and values. Text is encoded as UTF-8."""

SortKey = Literal["key", "version", "create_revision", "mod_revision", "value"]
"""The name of an attribute by which a range can be sorted."""


class GrantedLease(Protocol):
    """A `Lease` of the asynchronous or the synchronous client."""

    @property
    def id(self) -> int: ...


class Extended(tuple[Any, ...]):
    """An operation or comparison that only an EXTENDED_TXN can contain. A transaction without any is sent as a TXN, which older releases
    understand.
    """

    __slots__ = ()


class Condition(tuple[Any, ...]):
    """A comparison that an application has built. Only the cluster can evaluate it."""

    __slots__ = ()

    def __bool__(self) -> bool:
        raise TypeError("a transaction's condition is evaluated by the cluster, so `and`, `or` and `not` cannot be used; write when(a, b)")


class RangeCondition(Condition, Extended):
    __slots__ = ()


_EXTENDED_TYPES = frozenset({Extended, RangeCondition})

_pack: Callable[[object], bytes] = Packer(autoreset=True, use_bin_type=True).pack
"""The `pack` method of a shared msgpack Packer. Sharing is thread-safe, because the Packer never calls back into Python, so two calls can
never overlap.
"""


def encode(operation: object) -> bytes:
    """Serializes an Operation. Raises BadRequest if an argument cannot be encoded."""
    try:
        return _pack(operation)
    except UNENCODABLE as error:
        raise unencodable(error) from None


def to_bytes(text: Text) -> bytes:
    """Converts a key or value to bytes. Raises BadRequest if it is neither bytes nor str, and TooLarge if it cannot fit in a request."""
    if not isinstance(text, (bytes, str)):
        raise BadRequest(f"keys and values must be bytes or str, got {type(text).__name__}")
    if len(text) > COMMAND_BYTES_MAX:
        raise too_large(f"a request with a key or value of {len(text)} bytes", COMMAND_BYTES_MAX)
    try:
        return text.encode() if isinstance(text, str) else text
    except UnicodeEncodeError as error:
        raise unencodable(error) from None


def prefix(key_prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the (start, end) range of all keys with the given prefix."""
    stem = key_prefix.rstrip(b"\xff")
    if not stem:
        return key_prefix, b""  # Every later key has this prefix, so there is no upper bound.
    return key_prefix, stem[:-1] + bytes((stem[-1] + 1,))


def single(key: bytes) -> tuple[bytes, bytes]:
    """Returns the (start, end) range that contains only this key."""
    return key, key + b"\0"


def bounds(start: Text, end: Text, key_prefix: Text | None) -> tuple[bytes, bytes]:
    """Returns the (start, end) range for either explicit bounds or a prefix."""
    if key_prefix is None:
        return to_bytes(start), to_bytes(end)
    if start or end:
        raise BadRequest("pass either a range (start, end) or a prefix, not both")
    return prefix(to_bytes(key_prefix))


def bounds_to_delete(start: Text, end: Text, key_prefix: Text | None) -> tuple[bytes, bytes]:
    """Works like `bounds`, but refuses the defaults, which a missing value such as `prefix=None` would turn into all keys."""
    if key_prefix is None and start == end == "":
        raise BadRequest('a deletion needs a range or a prefix, got neither; to delete all keys, use the prefix ""')
    return bounds(start, end, key_prefix)


# Keys


def put(
    key: Text,
    value: Text,
    *,
    lease: int | GrantedLease = 0,
    keep_lease: bool = False,
    keep_value: bool = False,
    must_exist: bool = False,
    previous: bool = False,
) -> Operation:
    """Returns an operation that sets the value of a key. Its result is a `PutResult`.

    Args:
        key: The key.
        value: The value.
        lease: The lease to attach the key to, or its ID. With 0, the key has no lease.
        keep_lease: Whether the key keeps its current lease. If true, `lease` is ignored.
        keep_value: Whether the key keeps its current value. If true, `value` is used only if the key does not exist.
        must_exist: Whether the whole transaction fails with `KeyNotFound` if the key did not exist before it, or no longer exists.
        previous: Whether the result includes the key-value pair that is replaced.
    """
    if not keep_lease is keep_value is must_exist is previous is False:  # The call would slow down every lock.
        check_flags(keep_lease=keep_lease, keep_value=keep_value, must_exist=must_exist, previous=previous)
    lease = getattr(lease, "id", lease)
    flags = (codes.PREVIOUS if previous else 0) | (codes.KEEP_LEASE if keep_lease else 0)
    if keep_value or must_exist:
        flags |= (codes.KEEP_VALUE if keep_value else 0) | (codes.MUST_EXIST if must_exist else 0)
        return Extended((PUT, to_bytes(key), to_bytes(value), lease, flags))
    if lease != 0 or flags:
        return PUT, to_bytes(key), to_bytes(value), lease, flags
    return PUT, to_bytes(key), to_bytes(value)


def delete(key: Text, *, previous: bool = False) -> Operation:
    """Returns an operation that deletes a key, if the key exists. Its result is a `DeleteResult`.

    Args:
        key: The key.
        previous: Whether the result includes the deleted key-value pair.
    """
    if previous is False:
        return codes.DELETE, to_bytes(key)
    check_flags(previous=previous)
    return codes.DELETE, to_bytes(key), codes.PREVIOUS


def delete_range(start: Text = "", end: Text = "", *, prefix: Text | None = None, limit: int = 0, previous: bool = False) -> Operation:
    """Returns an operation that deletes the keys in a range or with a prefix. Its result is a `DeleteResult`.

    Args:
        start: The first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `start` or `end`.
        limit: The maximum number of keys to delete, or 0 to delete all of them.
        previous: Whether the result includes the deleted key-value pairs.
    """
    check_flags(previous=previous)
    return codes.DELETE_RANGE, *bounds_to_delete(start, end, prefix), limit, codes.PREVIOUS if previous else 0


def get(key: Text, *, revision: int = 0) -> Operation:
    """Returns an operation that reads a key. Its result is a `GetResult`.

    Args:
        key: The key.
        revision: The revision to read at, or 0 for the current revision.
    """
    return Extended((GET, to_bytes(key), revision)) if revision != 0 else (GET, to_bytes(key))


class SortTarget(IntEnum):
    """The attribute by which a SELECT sorts its keys."""

    KEY = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    VALUE = 4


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
    sort_by: SortKey = "key",
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> Operation:
    """Returns an operation that reads the keys in a range or with a prefix. Its result is a `RangeResult`.

    A read that sorts, filters or has a revision is never truncated in a transaction. If it is too large, the transaction fails with
    `TooLarge`.

    Args:
        start: The first key of the range.
        end: The exclusive end of the range. If it is empty, the range has no upper bound.
        prefix: A key prefix. It cannot be combined with `start` or `end`.
        limit: The maximum number of items, or 0 for as many as fit in one response.
        revision: The revision to read at, or 0 for the current revision.
        keys_only: Whether to return the items with empty values.
        count_only: Whether to return only the number of keys and no items.
        descending: Whether to return the items in descending order.
        sort_by: The attribute to sort by: `"key"`, `"version"`, `"create_revision"`, `"mod_revision"` or `"value"`. Ties are in ascending
            key order.
        min_mod_revision: Omit the keys that were last modified before this revision. With 0, this filter is off, as are the next three.
        max_mod_revision: Omit the keys that were last modified after this revision.
        min_create_revision: Omit the keys that were created before this revision.
        max_create_revision: Omit the keys that were created after this revision.
    """
    if not keys_only is count_only is descending is False:
        check_flags(keys_only=keys_only, count_only=count_only, descending=descending)
    flags = (codes.KEYS_ONLY if keys_only else 0) | (codes.COUNT_ONLY if count_only else 0) | (codes.DESCENDING if descending else 0)
    arguments = *bounds(start, end, prefix), limit, revision, flags
    filters = min_mod_revision, max_mod_revision, min_create_revision, max_create_revision
    if sort_by != "key" or filters != (0, 0, 0, 0):
        return Extended((codes.SELECT, *arguments, _sort_target(sort_by), *filters))
    return Extended((codes.RANGE, *arguments)) if revision else (codes.RANGE, *arguments)


def _sort_target(sort_by: SortKey) -> int:
    check_choice(sort_by, "sort_by", get_args(SortKey))
    return int(SortTarget[sort_by.upper()])


def compare_and_swap(key: Text, expected: Text | int | None, value: Text | None, *, lease: int = 0) -> Operation:
    """Returns a command that sets the key to `value`, or deletes the key if `value` is None, provided that the key matches `expected`.

    `expected` is either the expected value or, as an int, the expected mod revision. None or 0 means that the key must not exist. The
    result is a SwapResult.
    """
    require(not isinstance(expected, bool), "expected", "a value, a revision or None", expected)
    wanted = expected if expected is None or isinstance(expected, int) else to_bytes(expected)
    return codes.SWAP, to_bytes(key), wanted, None if value is None else to_bytes(value), lease


# Transactions


class Target(IntEnum):
    """The attribute of a key that a transaction compares. A missing key has no value, and its version, revisions and lease are 0."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Relation(IntEnum):
    """A comparison operator. The value of a missing key is unequal to every operand, and is neither less than nor greater than
    any operand.
    """

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


Comparison = tuple[int, bytes, int, bytes | int]
"""A (target, key, relation, operand) tuple. The operand is bytes for Target.VALUE and an int otherwise. A comparison over a range has a
start and an end in place of the key.
"""


def compare(key: bytes, target: Target, relation: Relation, operand: bytes | int) -> Comparison:
    """Returns a condition for a transaction."""
    return int(target), key, int(relation), operand


def compare_range(start: bytes, end: bytes, target: Target, relation: Relation, operand: bytes | int) -> Comparison:
    """Returns a condition that must hold for every key of a range.

    An empty range counts as one missing key, whose value fails every relation.
    """
    return RangeCondition((int(target), start, end, int(relation), operand))


def absent(key: Text) -> Comparison:
    """Returns the condition that `key` does not exist."""
    return compare(to_bytes(key), Target.VERSION, Relation.EQUAL, 0)


def transaction(comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation] | None = None) -> Operation:
    """Returns a command that atomically runs `then` if all comparisons are true, and `otherwise` if not. The result is a TxnResult.

    Both lists can contain put, delete, delete_range, get, range and nested. Each operation sees the effects of the earlier ones, and all
    changes share one revision. The command is an EXTENDED_TXN only if it has to be.
    """
    otherwise = otherwise or []
    try:
        is_extended = not _EXTENDED_TYPES.isdisjoint(map(type, (*comparisons, *then, *otherwise)))
    except TypeError:  # An argument is not a list, which the state machine reports.
        is_extended = False
    return codes.EXTENDED_TXN if is_extended else codes.TXN, comparisons, then, otherwise


def nested(*, when: Iterable[Comparison] = (), then: Iterable[Operation] = (), otherwise: Iterable[Operation] = ()) -> Operation:
    """Returns a transaction that is an operation of another transaction. Its result is a `TxnResult`.

    Its conditions see the state before the outermost transaction, not the effects of earlier operations. Transactions can be nested 32
    levels deep, and the limit of 512 conditions and operations applies to all levels together.

    Args:
        when: The conditions to evaluate.
        then: The operations to run if all conditions are true.
        otherwise: The operations to run if any condition is false.
    """
    return Extended((codes.EXTENDED_TXN, list(when), list(then), list(otherwise)))


def only_reads(*branches: object) -> bool:
    """Returns True if no branch of a transaction has an operation that writes. The state machine refuses a malformed branch."""
    for operation in (each for branch in branches if isinstance(branch, list | tuple) for each in branch):
        match operation:
            case [codes.GET | codes.RANGE | codes.SELECT, *_]:
                continue
            case [codes.TXN | codes.EXTENDED_TXN, _, *inner] if only_reads(*inner):
                continue
        return False
    return True


# Leases


def lease_grant(ttl_ms: int, *, id: int = 0) -> Operation:
    """Returns a command that grants a lease. The result is a LeaseGranted.

    If `id` is 0, the state machine assigns an ID that has never been used. Any other ID must be at least limits.CHOSEN_LEASE_ID_MIN.
    """
    return codes.LEASE_GRANT, ttl_ms, id


def lease_grant_to(owner: bytes, ttl_ms: int, *, id: int) -> Operation:
    """Returns a command that grants a lease and records its owner. A node proposes this command in place of the client's `lease_grant`
    command.
    """
    return codes.LEASE_GRANT_TO, ttl_ms, id, owner


def lease_grant_with_id(ttl_ms: int, id: int, owner: bytes = b"") -> Operation:
    """Returns a command that grants a lease with any positive ID, as etcd does. Only administrators may propose it."""
    return codes.LEASE_GRANT_WITH_ID, ttl_ms, id, owner


def lease_revoke(id: int) -> Operation:
    """Returns a command that revokes a lease and deletes its keys in one revision. The result is a LeaseRevoked."""
    return codes.LEASE_REVOKE, id


def lease_expire(id: int, granted: int, term: int) -> Operation:
    """Returns a command that expires a lease. `granted` is the log index of the lease's grant, and `term` is the term of the proposing
    leader.

    Only StateMachine.due proposes this command. The command has no effect in another term or on a later lease with the same ID. The result
    is a LeaseRevoked.
    """
    return codes.LEASE_EXPIRE, id, granted, term


def lease_checkpoint(term: int, number: int, clock_ms: int, renewed: list[int], recorded: list[int]) -> Operation:
    """Returns a command that sets the replicated clock of the leases, and removes the recorded expiries of the leases in `renewed`.
    `recorded` has three numbers for each expiry to record: the lease's ID, the log index of its grant, and the expiry.

    Only a leader proposes this command. It has an effect only in `term`, and only if exactly `number` checkpoints have been applied.
    """
    return codes.LEASE_CHECKPOINT, term, number, clock_ms, renewed, recorded


def lease(id: int, *, keys: bool = False) -> Operation:
    """Returns a query for a lease's TTL, its number of keys and, if `keys` is true, the keys themselves. The result is a LeaseInfo."""
    check_flags(keys=keys)
    return codes.LEASE, id, keys


def leases(*, after: int = 0) -> Operation:
    """Returns a query for one page of the lease IDs greater than `after`, in ascending order. The result is a LeaseList."""
    return codes.LEASES, after


# Branches of distributed transactions

KeyRead = tuple[bytes, int]
"""The record of a key read, as the tuple (key, mod revision at the time of the read). The mod revision is 0 if the key did not exist."""
RangeRead = tuple[bytes, bytes, int, int]
"""The record of a range read, as the tuple (start, end, revision of the read, number of keys that the range contained)."""
Write = tuple[bytes, bytes | None, int]
"""A write: the key, the new value (None to delete the key), and the lease ID (0 for no lease)."""


def prepare(id: str, began: int, reads: list[KeyRead], ranges: list[RangeRead], writes: list[Write]) -> Operation:
    """Returns a command that validates the reads of a transaction branch, and then locks the keys that the branch reads and writes until
    `finish` is applied.

    `id` identifies the branch. `began` is the start time of its transaction, and the older transaction has priority in a conflict. The
    command fails with KeyLocked or KeyChanged on a conflict, and with Refused if the branch was rolled back. The result has no fields.
    """
    return codes.PREPARE, id, began, reads, ranges, writes


def finish(id: str, began: int, *, commit: bool) -> Operation:
    """Returns an idempotent command that commits or rolls back a branch and releases its locks. The result is a FinishResult.

    A commit applies all writes in one revision. A rollback discards them and makes any later `prepare` of the branch fail.
    """
    return codes.FINISH, id, began, commit


def prepared(*, after: str = "") -> Operation:
    """Returns a query for the IDs of the prepared branches that sort after `after`, in order. The result is a PreparedList."""
    return codes.PREPARED, after


# History and watches


def compact(revision: int) -> Operation:
    """Returns a command that discards the history before `revision`, so that older reads fail with Compacted. The result is a
    CompactResult.
    """
    return codes.COMPACT, revision


def limit_history(changes_max: int, bytes_max: int) -> Operation:
    """Returns a command that sets how much history the group keeps, and discards any excess. The result is a CompactResult.

    The leader proposes this command to make the limits equal to its `services.keyvalue` settings, so limits from a client do not last.
    """
    return codes.LIMIT_HISTORY, changes_max, bytes_max


def empty_revision() -> Operation:
    """Returns a command that creates a revision without changes if the store has no revision after the compacted one.

    That is the case in a new store, in a restored one, and after a compaction at the current revision. etcd's clients cannot work with such
    a store, because they expect to be able to watch from the revision that they have read. The result is a PutResult.
    """
    return (codes.EMPTY_REVISION,)


def stats() -> Operation:
    """Returns a query for the size and revisions of the store. The result is a `Stats` record."""
    return (codes.STATS,)


def watch(start: bytes, end: bytes, *, from_revision: int = 0, previous: bool = False) -> Operation:
    """Returns a request to watch [start, end). An empty `end` means no upper bound. If `from_revision` is 0, only future
    changes are sent.
    """
    return (start, end, from_revision, previous)
