"""The result types of key-value operations, and the errors that are specific to the key-value service."""

from enum import IntEnum
from typing import NamedTuple

from quorate.errors import QuorateError, Refused


class FutureRevision(QuorateError):
    """The revision does not exist yet on this node. Read without a revision, or retry later."""


class LeaseExists(QuorateError):
    """A lease with this ID already exists. Choose another ID, or let the cluster assign one."""


class KeyNotFound(QuorateError):
    """A put with `must_exist` found that its key does not exist. Nothing was written."""


class LimitReached(QuorateError):
    """The store has reached its limit for this kind of object. Remove some existing objects before adding more."""


class KeyLocked(Refused, is_own=True):
    """The key is locked by a distributed transaction that is still in progress. Nothing was written, and the request can be retried."""

    @property
    def began(self) -> int:
        """The start time of the transaction that holds the lock, by the clock of that transaction's coordinator."""
        value = self.details.get("began")
        return value if isinstance(value, int) else 0


class KeyChanged(Refused, is_own=True):
    """Data that the distributed transaction read has since been modified. Nothing was written. Retry the transaction."""


class KeyValue(NamedTuple):
    """A key-value pair and its metadata at one revision."""

    key: bytes
    """The key."""
    value: bytes
    """The value."""
    create_revision: int
    """The revision at which the key was created."""
    mod_revision: int
    """The revision at which the key was last modified."""
    version: int
    """The number of puts since the key was created, starting at 1. Deleting the key resets its version."""
    lease: int = 0
    """The ID of the lease that the key is attached to, or 0 if the key has no lease."""

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises `UnicodeDecodeError` if the value is not valid UTF-8."""
        return self.value.decode()


class PutResult(NamedTuple):
    """The result of a put."""

    revision: int
    """The revision of the write."""
    previous: KeyValue | None = None
    """The replaced key-value pair, or `None` if it was not requested or the key did not exist."""


class DeleteResult(NamedTuple):
    """The result of deleting a key, a range or a prefix."""

    revision: int
    """The store revision after the operation. A delete that matches no keys does not create a revision."""
    deleted: int
    """The number of deleted keys."""
    more: bool
    """True if `limit` was reached and some keys in the range were not deleted."""
    previous: tuple[KeyValue, ...] = ()
    """The deleted key-value pairs, if they were requested."""

    def __bool__(self) -> bool:
        """Returns True if a key was deleted."""
        return self.deleted > 0


class GetResult(NamedTuple):
    """The result of a get in a transaction."""

    revision: int
    """The store revision at the time of the read. Any later write has a higher revision."""
    item: KeyValue | None
    """The key-value pair, or `None` if the key does not exist."""

    def __bool__(self) -> bool:
        """Returns True if the key exists."""
        return self.item is not None


class RangeResult(NamedTuple):
    """The result of reading a range or a prefix."""

    revision: int
    """The store revision at the time of the read."""
    total: int
    """The number of keys in the range, including any that were omitted from `items`."""
    more: bool
    r"""True if a limit caused keys to be omitted. To continue in ascending key order, start at the last key plus `b"\0"`."""
    items: tuple[KeyValue, ...]
    """The key-value pairs, in the requested order."""

    def __bool__(self) -> bool:
        """Returns True if the range contains a key."""
        return self.total > 0


class SwapResult(NamedTuple):
    """The result of a compare-and-swap."""

    succeeded: bool
    """True if the key was in the expected state and the change was applied."""
    revision: int
    """The store revision after the operation."""
    current: KeyValue | None
    """The key-value pair after the operation, or `None` if the key does not exist. After a failed swap, this is the conflicting pair."""

    def __bool__(self) -> bool:
        """Returns True if the swap succeeded."""
        return bool(self.succeeded)


class TxnResult(NamedTuple):
    """The result of a key-value transaction."""

    succeeded: bool
    """True if the `then` operations ran, and false if the `otherwise` operations ran."""
    revision: int
    """The store revision after the transaction."""
    results: tuple[PutResult | DeleteResult | GetResult | RangeResult | TxnResult, ...]
    """The result of each operation that ran, in order."""

    def __bool__(self) -> bool:
        """Returns True if the conditions held."""
        return bool(self.succeeded)


class LeaseGranted(NamedTuple):
    """The result of granting a lease. The lease remains valid for at least `ttl_ms` after the grant or the last keep-alive."""

    id: int
    ttl_ms: int


class LeaseRevoked(NamedTuple):
    """The result of revoking a lease."""

    revision: int
    """The store revision after the lease's keys were deleted."""
    deleted: int
    """The number of deleted keys."""


class LeaseInfo(NamedTuple):
    """Information about a lease, returned by `Client.lease_info`."""

    id: int
    """The lease ID."""
    ttl_ms: int
    """The granted time to live in milliseconds. This is not the remaining time."""
    key_count: int
    """The number of keys that are attached to the lease."""
    keys: tuple[bytes, ...] = ()
    """The attached keys, if they were requested."""


class LeaseList(NamedTuple):
    """One page of lease IDs, returned by `Client.leases`."""

    ids: tuple[int, ...]
    """The lease IDs in ascending order."""
    more: bool
    """True if there are more leases. Pass the last ID as `after` to get the next page."""


class BranchOutcome(IntEnum):
    """The final outcome of a distributed transaction's branch in one store."""

    COMMITTED = 1
    ROLLED_BACK = 2
    UNKNOWN = 3
    """A commit was requested for a branch that was never prepared."""


class FinishResult(NamedTuple):
    """The result of committing or rolling back a branch. `revision` is the commit revision. It is 0 if the branch was not committed or if
    the revision is no longer known.
    """

    outcome: BranchOutcome
    revision: int


class PreparedList(NamedTuple):
    """One page of the IDs of prepared branches. If `more` is true, query again after the last ID."""

    ids: tuple[str, ...]
    more: bool


class CompactResult(NamedTuple):
    """The result of a compaction."""

    revision: int
    """The current store revision."""
    compacted: int
    """The oldest revision that can still be read. A watch can start at any later revision."""


class Stats(NamedTuple):
    """Statistics about a key-value store, returned by `Client.stats`."""

    revision: int
    """The current store revision."""
    compacted: int
    """The oldest revision that can still be read."""
    keys: int
    """The number of keys."""
    bytes: int
    """The total size of the keys, values and their metadata, in bytes."""
    leases: int
    """The number of leases."""
    history_events: int
    """The number of events in the history."""
    history_bytes: int
    """The size of the history in bytes."""


class WatchEvent(NamedTuple):
    """A change to one key, delivered by a watch."""

    revision: int
    """The revision of the change."""
    key: bytes
    """The key that changed."""
    current: KeyValue | None
    """The new key-value pair, or `None` if the key was deleted."""
    previous: KeyValue | None = None
    """The previous key-value pair, or `None` if it was not requested or the key did not exist."""


class WatchBatch(NamedTuple):
    """A batch of watch events. All changes up to `revision` have been delivered, so a watch resumes at `revision + 1`.

    If a batch ends in the middle of a revision, `revision` is the preceding one. A resuming client must then skip the events of the
    incomplete revision that it has already seen.
    """

    revision: int
    events: tuple[WatchEvent, ...]
