"""The wire format of the key-value service: the numbers of its operations, their flags, and the statuses of their results.

A command or query is one msgpack array, [number, ...]. The common forms are the shortest: a plain put is [PUT, key, value], a plain get is
[GET, key], and options only lengthen the array.

A result is a msgpack array: [0, ...] when the operation was carried out, [status, message, number] when it was refused. A refusal
changes nothing, so all of these errors are definite. A key-value pair is [key, record]; a record is [value, create_revision,
mod_revision, version] and the lease if it has one: the very bytes that the store keeps. A newer node may append fields to any of
these arrays, and refuse with a status that is not known here: `decode_...` ignores the fields, and the status becomes Refused.
"""

from msgpack import packb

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

PREVIOUS = 1
"""Flag of put and the deletes: the result carries what was there before."""
KEEP_LEASE = 2
"""Flag of put: the key stays on the lease it is on."""

KEYS_ONLY = 1
"""Flag of range: values come back empty."""
COUNT_ONLY = 2
"""Flag of range: no items, only their count."""
DESCENDING = 4
"""Flag of range: the largest key first."""
QUEUE_ENDS = 8
"""Flag of a range in a transaction, before its writes, which the lock clients of older releases send: of the keys that have a lease and a
value, the oldest and the newest, with their number as `total`. The answer may also be that of a plain range, as it is before version 2."""


def version_of(command: bytes) -> int | None:
    """The version that brought a command; None for an unknown one. What is no command at all is as old as any: it gets a result."""
    # A short array, and a number below 128: so `commands.encode` begins every operation.
    if len(command) > 1 and 0x90 < command[0] < 0xA0 and command[1] < 0x80:
        return VERSIONS.get(command[1])
    return 0


def refusal(status: int, message: str, number: int = 0) -> bytes:
    """The bytes of a result that is an error."""
    packed: bytes = packb((status, message, number))
    return packed
