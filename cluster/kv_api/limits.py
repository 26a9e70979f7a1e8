"""What a command may be: the bounds of the key-value service with their reasons, and the checks of arguments.

The bounds are part of the replicated behaviour: a command over a limit is refused by `apply`, on every node alike. Two nodes
with different numbers would diverge, so a number changes only together with the version of the data format.

A caller's mistake becomes a Refusal, and that a result; never an exception of `apply`. A Refusal is raised before anything has
changed. All checks depend on the command and the state alone, so that every replica refuses the same commands with the same bytes.
"""

from msgpack import unpackb
from msgpack.exceptions import UnpackException

from quorate.cluster.kv_api.codes import BAD_REQUEST, TOO_LARGE, refusal

KEY_BYTES_MAX = 4_096
"""Keys are names; every index entry, event and comparison copies or scans one."""

VALUE_BYTES_MAX = 1_048_576
"""Coordination data, not blobs: one value must never hold up heartbeats on a slow link."""

TXN_OPERATIONS_MAX = 512
"""Comparisons and operations of one transaction, both branches: it runs in one piece on every replica."""

DELETED_KEYS_MAX = 10_000
"""Keys that one command may delete: at about 3 microseconds each, 30 ms without a heartbeat. Larger ranges go in pieces."""

PREPARED_ITEMS_MAX = TXN_OPERATIONS_MAX
"""Keys and ranges that a branch of a distributed transaction reads and writes."""

PREPARED_KEYS_MAX = DELETED_KEYS_MAX
"""Keys in the ranges that a branch has read: all are looked at when it is prepared."""

PREPARED_BYTES_MAX = 64 * 1_048_576
"""What all prepared branches take in memory and in every snapshot. Each is prepared for milliseconds; so many only while nobody decides."""

BRANCH_ID_LENGTH_MAX = 200
"""A branch's id names the coordinator, the transaction and the branch."""

LEASE_KEYS_MAX = DELETED_KEYS_MAX
"""Keys on one lease: its expiry deletes them all in one revision."""

LEASES_MAX = 100_000
"""Leases in all: the leader looks at each deadline in memory; a lease is a process, not a key."""

LEASE_TTL_MS_MIN = 100
"""Below the 100 ms at which the leader looks for expired leases a TTL means nothing."""

LEASE_TTL_MS_MAX = 365 * 24 * 3_600_000
"""A year: longer is not a lease, and sums with it stay far below 64 bits."""

CHOSEN_LEASE_ID_MIN = 1 << 53
"""Lease ids that callers choose start here; below are those the log chose (the index of the granting entry)."""

CHOSEN_LEASE_ID_MAX = (1 << 63) - 1
"""A signed 64-bit integer, as other languages have it."""

RANGE_ITEMS_MAX = 5_000
"""Items of one range reply: 2 to 5 ms of work; `more` says that there are others."""

RANGE_BYTES_MAX = 1_048_576
"""Bytes of one range reply (or one item, if that alone is larger), so that one reply never fills a client's window."""

HISTORY_EVENTS_MAX = 100_000
"""Events kept for reads at a revision and for watches that resume: seconds at full load, hours in ordinary use."""

HISTORY_BYTES_MAX = 64 * 1_048_576
"""The same bound in bytes; the history stands in memory and in every snapshot."""

WATCHERS_MAX = 100_000
"""Watchers of one node; each costs about one kilobyte."""

WATCH_EVENTS_MAX = 1_000
"""Events of one batch to a watcher; a revision is split over batches only if it is larger than that."""

WATCH_BYTES_MAX = 1_048_576
"""Bytes of one batch to a watcher (or one event, if that alone is larger)."""

WATCH_SCAN_MAX = 20_000
"""Events of history read in one step for a watcher that lags, about 2 ms."""

INTEGER_MAX = (1 << 63) - 1
"""Revisions, limits and ids are signed 64-bit integers, as other languages have them."""

MALFORMED = (ValueError, TypeError, UnpackException)
"""What the decoder raises for bytes that are no msgpack value."""


class Refusal(Exception):
    """The command is answered with an error and changes nothing."""

    def __init__(self, status: int, message: str, number: int = 0) -> None:
        super().__init__(message)
        self.result = refusal(status, message, number)


def bad(message: str) -> Refusal:
    return Refusal(BAD_REQUEST, message)


def decoded(data: bytes) -> list[object]:
    """The array of a command or query, not empty."""
    try:
        command = unpackb(data)
    except MALFORMED:
        raise bad("not a msgpack value") from None
    if type(command) is not list or not command:
        raise bad("a command is an array that begins with its operation number")
    return command


def checked_key(key: object) -> bytes:
    if type(key) is not bytes or not key:
        raise bad("a key is bytes, at least one")
    if len(key) > KEY_BYTES_MAX:
        raise Refusal(TOO_LARGE, f"a key of {len(key)} bytes; at most {KEY_BYTES_MAX}", KEY_BYTES_MAX)
    return key


def checked_value(value: object) -> bytes:
    if type(value) is not bytes:
        raise bad("a value is bytes")
    if len(value) > VALUE_BYTES_MAX:
        raise Refusal(TOO_LARGE, f"a value of {len(value)} bytes; at most {VALUE_BYTES_MAX}", VALUE_BYTES_MAX)
    return value


def checked_bound(bound: object) -> bytes:
    """The start or end of a range: any bytes, also none; one longer than a key, for the end of the longest one's range."""
    if type(bound) is not bytes or len(bound) > KEY_BYTES_MAX + 1:
        raise bad(f"the bounds of a range are bytes, at most {KEY_BYTES_MAX + 1}")
    return bound


def checked_number(number: object, name: str) -> int:
    if type(number) is not int or not 0 <= number <= INTEGER_MAX:
        raise bad(f"{name} is an integer from 0 to 2**63 - 1")
    return number
