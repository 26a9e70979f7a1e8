"""The results of key-value operations as programs see them, and the errors that only this service raises."""

from enum import IntEnum
from typing import NamedTuple

from quorate.errors import QuorateError, Refused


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


class PutResult(NamedTuple):
    """`previous` only if it was asked for and there was one."""

    revision: int
    previous: KeyValue | None = None


class DeleteResult(NamedTuple):
    """`revision` is the store's, raised only if something was deleted. `more`: the limit left keys in the range."""

    revision: int
    deleted: int
    more: bool
    previous: tuple[KeyValue, ...] = ()


class GetResult(NamedTuple):
    """`revision` is the store's when it was read; the next write has a higher one."""

    revision: int
    item: KeyValue | None


class RangeResult(NamedTuple):
    """`total` counts all keys of the range; `more`: the limits left some out. Go on from the last key + b"\\0"."""

    revision: int
    total: int
    more: bool
    items: tuple[KeyValue, ...]


class SwapResult(NamedTuple):
    """`current` is what the key holds now: the new pair if it succeeded, else what stood in the way (None: absent)."""

    succeeded: bool
    revision: int
    current: KeyValue | None


class TxnResult(NamedTuple):
    """One result per operation of the branch that ran, in order."""

    succeeded: bool
    revision: int
    results: tuple[PutResult | DeleteResult | GetResult | RangeResult, ...]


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


class CompactResult(NamedTuple):
    """Reads from `compacted` on and watches from the revision after it still work."""

    revision: int
    compacted: int


class Stats(NamedTuple):
    """`bytes` counts keys and records, `history_events` and `history_bytes` what is kept of the past."""

    revision: int
    compacted: int
    keys: int
    bytes: int
    leases: int
    history_events: int
    history_bytes: int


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
