"""The limits of the key-value service and the validation of command arguments.

The limits are part of the replicated behaviour, because every node checks them when it applies a command. Nodes with different limits would
diverge, so a limit can change only together with the version of the data format.

An invalid command raises a Refusal before anything has changed. `apply` turns the Refusal into an error result and never propagates it.
Every check depends only on the command and the state, so all replicas reject the same commands with identical error results. Sessions store
these results in snapshots (see wire/stored_messages.py).
"""

from typing import Final

from msgpack import unpackb
from msgpack.exceptions import UnpackException

from quorate.cluster.kv_api.codes import BAD_REQUEST, COMPACTED, FUTURE_REVISION, TOO_LARGE, refusal
from quorate.cluster.wire.stored_messages import StoredMessage

KEY_BYTES_MAX: Final = 4_096
"""The maximum size of a key. It is limited because every index entry, event and comparison copies or scans a key."""

VALUE_BYTES_MAX = 1_572_864
"""The maximum size of a value, which is etcd's limit for a request. A Kubernetes secret of 1 MiB fits together with its metadata. The limit
is low because the store is meant for coordination data, and because sending one value must never delay heartbeats on a slow link.
"""

OLDER_VALUE_BYTES_MAX = 1_048_576
"""The maximum size of a value in a log whose command version is below LARGE_VALUES_VERSION, which older releases may replay."""

QUEUE_ENDS_VERSION: Final = 2
LARGE_VALUES_VERSION: Final = 3
BULK_VERSION = CODED_ERRORS_VERSION = COMPACT_ONCE_VERSION = 4
NEWEST_VERSION = HIDING_VERSION = 5

TXN_OPERATIONS_MAX = 512
"""The maximum total number of comparisons and operations in a transaction, including both the `then` and the `otherwise` operations. It is
limited because a transaction delays all later writes while it runs.
"""

TXN_DEPTH_MAX = 32
"""The maximum number of levels of nested transactions, including the outermost one. They are executed and decoded recursively."""

SCANNED_KEYS_MAX = 10_000
"""The maximum total number of keys that the range comparisons and selections of an extended transaction, or one SELECT query, can examine.
Examining this many keys takes about 20 ms. A comparison, a filter and a sort examine the whole range, regardless of a limit.
"""

SORTED_BYTES_PER_KEY = 16_384
"""Sorting by value copies the values, so this many bytes of a value count as one more key against SCANNED_KEYS_MAX."""

SCANNED_CHANGES_MAX = 100_000
"""The maximum number of changes since the oldest revision that an extended transaction or a SELECT query reads. The history is scanned once
for the whole request, which takes 15 to 40 ms at this limit.
"""

EXTENDED_RESULT_BYTES_MAX = 7 * 524_288
"""The maximum total size of the results of an extended transaction or a SELECT query. Two of the largest values fit, and the response still
fits in a client's frame of 4 MiB.
"""

PAIR_OVERHEAD_BYTES: Final = 48
"""The size that each selected key counts in addition to its key and record. It covers the encoding, and the metadata without a value."""

KEPT_BYTES_MAX = 16 * 1_048_576
"""The maximum total size of the values that the puts of one transaction keep. Each is copied into a new record, although it is not part of
the command, so the size of the command does not limit them.
"""

RESULT_BYTES_MAX = 4 * 1_048_576 - 8_192
"""The maximum size of the previous pairs of a deletion, and of the keys of a lease. A larger result would not fit in a client's frame."""

DELETED_KEYS_MAX = 10_000
"""The largest limit of a range deletion. Before BULK_VERSION, it is also the maximum number of keys that one command can delete."""

BULK_KEYS, BULK_BYTES = 1_000, 1_048_576
"""A deletion is a bulk deletion (see kv/drafts.py) if its write would change more keys than this, or if its records have more bytes."""

QUEUE_KEYS_MIN, QUEUE_KEYS_MAX = 3, 2_000
"""The numbers of keys that a range must have for the QUEUE_ENDS flag to take effect."""

PREPARED_ITEMS_MAX = TXN_OPERATIONS_MAX
"""The maximum number of keys and ranges that a branch of a distributed transaction can read and write."""

PREPARED_KEYS_MAX = DELETED_KEYS_MAX
"""The maximum total number of keys in all range reads of one branch of a distributed transaction. Each key is validated when the branch is
prepared.
"""

PREPARED_BYTES_MAX = 64 * 1_048_576
"""The maximum total size of the prepared branches of distributed transactions, in memory and in each snapshot. A branch normally stays
prepared for milliseconds, so the limit is reached only while no coordinator is committing or rolling back transactions.
"""

BRANCH_ID_LENGTH_MAX: Final = 200
"""The maximum length of a branch ID, which identifies the coordinator, the transaction and the branch."""

LEASE_KEYS_MAX = DELETED_KEYS_MAX
"""The maximum number of keys attached to one lease. They are all deleted in one revision when the lease expires."""

LEASES_MAX = 100_000
"""The maximum number of leases. It is limited because the leader tracks the deadline of every lease in memory. Applications should use one
lease per process, not one per key.
"""

LEASE_TTL_MS_MIN: Final = 100
"""The minimum TTL. The leader checks for expired leases every 100 ms, so a shorter TTL could not be enforced."""

LEASE_TTL_MS_MAX: Final = 365 * 24 * 3_600_000
"""The maximum TTL, which is one year. Deadlines computed from it fit easily in 64 bits."""

CHOSEN_LEASE_ID_MIN: Final = 1 << 53
"""The smallest lease ID that a caller can choose. Smaller IDs are assigned automatically, from the log index of the grant."""

CHOSEN_LEASE_ID_MAX: Final = (1 << 63) - 1
"""The largest lease ID. It fits in a signed 64-bit integer, for clients in other languages."""

RANGE_ITEMS_MAX = 5_000
"""The maximum number of items in a range response. A full response takes 2 to 5 ms to build. The response's `more` field is true if items
were omitted.
"""

RANGE_BYTES_MAX = 1_048_576
"""The maximum size of a range response, so that one response never fills the send buffer of a client connection. A single item that exceeds
this size is still returned.
"""

HISTORY_EVENTS_MAX: Final = 100_000
"""The maximum number of events that are kept for historical reads and for resuming watches, until a LIMIT_HISTORY command changes it. This
number corresponds to a few seconds of writes at full load, and to hours of writes in normal use.
"""

HISTORY_BYTES_MAX: Final = 64 * 1_048_576
"""The maximum size of the history, which is kept in memory and in every snapshot, until a LIMIT_HISTORY command changes it."""

WATCHERS_MAX = 100_000
"""The maximum number of watchers on one node. Each watcher uses about one kilobyte."""

WATCH_EVENTS_MAX = 1_000
"""The maximum number of events in a watch batch. A revision is split across batches only if it has more events than this."""

WATCH_BYTES_MAX: Final = 1_048_576
"""The maximum size of a watch batch. A single larger event is still delivered."""

WATCH_SCAN_MAX = 4_000
"""The maximum number of history events that are scanned for watchers in one step. Scanning this many takes about 0.3 ms."""

INTEGER_MAX: Final = (1 << 63) - 1
"""The largest revision, limit or ID. These are signed 64-bit integers, for clients in other languages."""

MALFORMED: Final = (ValueError, TypeError, UnpackException)
"""The exceptions that the decoder raises for invalid msgpack."""


class Refusal(Exception):
    """Raised to reject a command with an error result, leaving the state unchanged."""

    def __init__(self, status: int, message: str, number: int = 0) -> None:
        super().__init__(status, message, number)

    @property
    def result(self) -> bytes:
        return refusal(*self.args)

    @property
    def coded(self) -> bytes:
        """The result with a code and fields in place of its text. The message must come from `StoredMessage.format`."""
        status, message, number = self.args
        return refusal(status, None, number, message.code, message.fields)


def bad_request(message: str) -> Refusal:
    return Refusal(BAD_REQUEST, message)


def decoded(data: bytes) -> list[object]:
    """Decodes a command or query to a non-empty array."""
    try:
        command = unpackb(data)
    except MALFORMED:
        raise bad_request(StoredMessage.NOT_MSGPACK.format()) from None
    if type(command) is not list or not command:
        raise bad_request(StoredMessage.NOT_AN_ARRAY.format())
    return command


def checked_key(key: object) -> bytes:
    if type(key) is not bytes or not key:
        raise bad_request(StoredMessage.INVALID_KEY.format())
    if len(key) > KEY_BYTES_MAX:
        raise Refusal(TOO_LARGE, StoredMessage.KEY_TOO_LARGE.format(size=len(key), limit=KEY_BYTES_MAX), KEY_BYTES_MAX)
    return key


def checked_value(value: object, bytes_max: int = VALUE_BYTES_MAX) -> bytes:
    if type(value) is not bytes:
        raise bad_request(StoredMessage.INVALID_VALUE.format())
    if len(value) > bytes_max:
        raise Refusal(TOO_LARGE, StoredMessage.VALUE_TOO_LARGE.format(size=len(value), limit=bytes_max), bytes_max)
    return value


def checked_bound(bound: object) -> bytes:
    """Validates the start or end of a range. A bound can be empty. It can also be one byte longer than the longest key, so that a range can
    end just after that key.
    """
    if type(bound) is not bytes or len(bound) > KEY_BYTES_MAX + 1:
        raise bad_request(StoredMessage.INVALID_BOUND.format(limit=KEY_BYTES_MAX + 1))
    return bound


def checked_number(number: object, name: str) -> int:
    """Validates a non-negative integer. The `name` argument appears in an error message that is stored in replicated state, so the text
    that a caller passes must never change between releases.
    """
    if type(number) is not int or not 0 <= number <= INTEGER_MAX:
        raise bad_request(StoredMessage.INVALID_NUMBER.format(name=name))
    return number


def check_readable(revision: int, current: int, oldest: int) -> None:
    """Rejects a read at a revision outside [oldest, current]. Revision 0 means the current revision."""
    if revision > current:
        raise Refusal(FUTURE_REVISION, StoredMessage.FUTURE_REVISION.format(revision=revision, current=current), current)
    if 0 < revision < oldest:
        raise Refusal(COMPACTED, StoredMessage.COMPACTED.format(revision=revision, oldest=oldest), oldest)
