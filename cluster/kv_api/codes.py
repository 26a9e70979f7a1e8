"""The wire format of the key-value service: operation codes, flags and result statuses.

A command or query is one msgpack array, [operation code, ...]. The most common forms are the shortest. A plain put is [PUT, key, value] and
a plain get is [GET, key]. Options are appended to the array.

A result is also a msgpack array. It is [0, ...] if the operation succeeded, and [status, message, number] if the operation was rejected. A
rejected operation changes nothing, so all of these errors are definite. A key-value pair is [key, record]. A record is [value,
create_revision, mod_revision, version], followed by the lease ID if the key has a lease. Records are sent exactly as they are stored.

From command version 4, a rejected command is stored as [status, nil, number, code, fields], and the node adds the message when it responds.

A newer node may append fields to any of these arrays or return an unknown status. The decoders ignore extra fields and map an unknown
status to Refused.
"""

from typing import Final

from msgpack import packb, unpackb

from quorate.cluster.wire.stored_messages import StoredMessage

_NIL: Final = 0xC0

PUT: Final = 1
DELETE = 2
DELETE_RANGE: Final = 3
SWAP: Final = 4
TXN: Final = 5
LEASE_GRANT: Final = 6
LEASE_REVOKE: Final = 7
LEASE_EXPIRE: Final = 8
COMPACT: Final = 9
PREPARE: Final = 10
FINISH: Final = 11
LEASE_GRANT_TO: Final = 12
EXTENDED_TXN: Final = 13
LEASE_GRANT_WITH_ID: Final = 14
EMPTY_REVISION: Final = 15

GET: Final = 16
RANGE: Final = 17
LEASE: Final = 18
LEASES: Final = 19
STATS: Final = 20
PREPARED: Final = 21
SELECT: Final = 22

LIMIT_HISTORY: Final = 23
LEASE_CHECKPOINT: Final = 24
EXCHANGE_JOBS: Final = 25

VERSIONS = {PUT: 0, DELETE: 0, DELETE_RANGE: 0, SWAP: 0, TXN: 0, LEASE_GRANT: 0, LEASE_REVOKE: 0, LEASE_EXPIRE: 0, COMPACT: 0}
VERSIONS |= {PREPARE: 1, FINISH: 1, LEASE_GRANT_TO: 2}
VERSIONS |= {EXTENDED_TXN: 3, LEASE_GRANT_WITH_ID: 3, EMPTY_REVISION: 3, LIMIT_HISTORY: 3}
VERSIONS |= {LEASE_CHECKPOINT: 4}
VERSIONS |= {EXCHANGE_JOBS: 5}
"""Maps each command to the command version (see COMMANDS_VERSION) that introduced it. Version 0 predates versioning. The state machine
executes a command only if the log has been upgraded to at least that version.
"""

OK: Final = 0
BAD_REQUEST: Final = 1
TOO_LARGE: Final = 2
COMPACTED: Final = 3
FUTURE_REVISION: Final = 4
LEASE_NOT_FOUND: Final = 5
LEASE_EXISTS: Final = 6
LIMIT_REACHED: Final = 7
LOCKED: Final = 8
CHANGED: Final = 9
ROLLED_BACK: Final = 10
KEY_NOT_FOUND: Final = 11

PREVIOUS: Final = 1
"""Put and delete flag: include the previous key-value pairs in the result."""
KEEP_LEASE: Final = 2
"""Put flag: keep the key's current lease."""
KEEP_VALUE: Final = 4
"""Put flag in an EXTENDED_TXN: keep the key's current value. The value of the put is used only if the key does not exist."""
MUST_EXIST: Final = 8
"""Put flag in an EXTENDED_TXN: refuse the whole transaction with KEY_NOT_FOUND if the key does not exist."""

KEYS_ONLY: Final = 1
"""Range flag: return empty values."""
COUNT_ONLY: Final = 2
"""Range flag: return only the number of keys."""
DESCENDING: Final = 4
"""Range flag: return the keys in descending order."""
QUEUE_ENDS: Final = 8
"""A range flag that requests only the two ends of a lock's wait queue. Clients of older releases set this flag on a range read that
precedes all writes in a transaction.

Only the keys that have a lease and a value are considered. The result contains the oldest and the newest of those keys, and `total` is the
number of such keys. The node is allowed to return a plain range result instead, and always does so before command version 2.
"""
AFTER_COMPACTED: Final = 16
"""SELECT flag: also refuse the oldest readable revision. A compaction at revision R through etcd's API is a compaction at R - 1 here,
because a watch from R must still work.
"""
HIDES_OWN: Final = 32
"""SELECT and DELETE_RANGE flag, from HIDING_VERSION: omit the keys from OWN_START to OWN_END. The etcd port sets it."""
OWN_START: Final = b"_quorate/"
OWN_END: Final = b"_quorate0"
"""The range in which Quorate's locks, queues and other primitives keep their state."""


def version_of(command: bytes) -> int | None:
    """Returns the command version that introduced a command, or None for an unknown command. Returns 0 for malformed input, so that the
    state machine rejects the input with an error result.
    """
    # `commands.encode` starts every operation with a fixarray header and an operation code below 128.
    if len(command) > 1 and 0x90 < command[0] < 0xA0 and command[1] < 0x80:
        return VERSIONS.get(command[1])
    return 0


def refusal(status: int, message: str | None, number: int = 0, *code_and_fields: object) -> bytes:
    """Encodes an error result."""
    packed: bytes = packb((status, message, number, *code_and_fields))
    return packed


def with_error_text(result: bytes) -> bytes:
    """Adds the text to a stored error result that has only a code and fields. Any other result is returned unchanged."""
    if result[1] == OK or result[2] != _NIL:
        return result
    status, _, number, code, fields = unpackb(result)
    return refusal(status, StoredMessage[code].format(**fields), number, code, fields)
