"""The locks that prepared branches of distributed transactions hold in a store, and the outcomes of finished branches.

This module maintains three invariants. Each corresponds to a method of `Rules`, and a test shows what fails when that method is disabled:

- A branch is prepared only if everything that it has read is unchanged (`validates_reads`).
- Until a branch is finished, no other request can write the keys that the branch has read or will write. In addition, another branch cannot
  be prepared if it uses a key that the first branch will write (`locks`).
- A branch cannot be prepared while its rollback is remembered, so a late PREPARE command leaves no lock behind (`remembers_rollbacks`).

A command never waits for a lock. A command that conflicts with a lock is rejected. Plain reads ignore locks and see the state before the
transaction.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import NamedTuple

from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.work import OPERATION_EFFORT, Work, batches
from quorate.cluster.kv_api.codes import LOCKED
from quorate.cluster.kv_api.commands import KeyRead, RangeRead, Write
from quorate.cluster.kv_api.limits import Refusal
from quorate.cluster.wire.stored_messages import StoredMessage

ENDED_MAX = 20_000
"""The maximum number of finished branches whose outcome is remembered. This many outcomes take about 4 MB. Only branches that had been
prepared are counted. The outcomes are used to respond to retried FINISH commands. They are not needed for a retried PREPARE command,
because the client session already ensures that the command is applied only once.
"""
ROLLBACKS_MAX = 100_000
"""The maximum number of remembered rollbacks of branches that were never prepared in this store (about 20 MB).

Such rollbacks are rare. They occur when a caller crashes or gives up during a request. Above the limit, the oldest rollbacks are evicted.
A PREPARE that arrives even later succeeds, but its branch cannot commit: the nodes roll back a prepared branch whose transaction is rolled
back or unknown (transactions/node/groups.py).
"""
NO_ROLLBACK_HORIZON_VERSION = 4
"""The version of the state machine from which PREPARE ignores `Outcomes.forgotten_rolled_back`.

Earlier versions refuse every branch that did not start later. One wrong ID or clock can move that horizon far into the future.
"""

ITEM_BYTES = 400
"""The approximate memory overhead of one locked key or range."""
LOCKS_PER_EFFORT = 10
"""The number of locks that are compared with a key or a range in a microsecond."""


class Rules:
    """The rules that keep distributed transactions serializable and prevent orphaned locks. Tests disable one rule at a time."""

    def validates_reads(self) -> bool:
        return True

    def locks(self) -> bool:
        return True

    def remembers_rollbacks(self) -> bool:
        return True


class Branch(NamedTuple):
    """A prepared branch, which is the part of a distributed transaction that uses this store."""

    began: int
    """The start time of the transaction, by the coordinator's clock. When two transactions conflict, the older one keeps retrying longer
    than the newer one.
    """
    reads: tuple[KeyRead, ...]
    ranges: tuple[RangeRead, ...]
    writes: tuple[Write, ...]

    @property
    def size(self) -> int:
        """The approximate memory use of the branch in bytes."""
        size = ITEM_BYTES * (len(self.reads) + len(self.ranges) + len(self.writes))
        for key, _ in self.reads:
            size += len(key)
        for start, end, *_ in self.ranges:
            size += len(start) + len(end)
        for key, value, _ in self.writes:
            size += len(key) + len(value or b"")
        return size


Holders = dict[str, None]
"""An ordered set of branch IDs, in order of arrival."""


class Locks:
    """The locks that the prepared branches of one store hold."""

    def __init__(self, rules: Rules | None = None) -> None:
        self.rules = rules or Rules()
        self.branches: dict[str, Branch] = {}
        """The prepared branches, keyed by ID. Every write checks whether this dict is empty."""
        self.byte_count = 0
        """The approximate memory use of the prepared branches."""
        self.outcomes = Outcomes()
        self._writers: dict[bytes, str] = {}
        self._readers: dict[bytes, Holders] = {}
        self._range_readers: dict[str, tuple[RangeRead, ...]] = {}
        self._leases: dict[int, Holders] = {}
        self._range_count = self.check_effort = 0
        """`check_effort` is the effort of one `check_write`."""

    def add(self, id: str, branch: Branch) -> None:
        """Acquires the locks of a branch. The caller must have checked that these locks do not conflict with the locks of other
        branches.
        """
        self.branches[id] = branch
        self.byte_count += branch.size
        if not self.rules.locks():
            return
        for key, _ in branch.reads:
            self._readers.setdefault(key, {})[id] = None
        if branch.ranges:
            self._range_readers[id] = branch.ranges
            self._count_ranges(len(branch.ranges))
        for key, _, lease in branch.writes:
            assert key not in self._writers, (key, id)
            self._writers[key] = id
            if lease:
                self._leases.setdefault(lease, {})[id] = None

    def remove(self, id: str) -> Branch | None:
        """Releases the locks of a branch and returns the branch. Returns None if no prepared branch has this ID."""
        branch = self.branches.pop(id, None)
        if branch is None:
            return None
        self.byte_count -= branch.size
        for key, _ in branch.reads:
            _release(self._readers, key, id)
        self._count_ranges(-len(self._range_readers.pop(id, ())))
        for key, _, lease in branch.writes:
            self._writers.pop(key, None)
            if lease:
                _release(self._leases, lease, id)
        return branch

    @property
    def range_check_effort(self) -> int:
        return len(self._writers) // LOCKS_PER_EFFORT

    def check_write(self, key: bytes) -> None:
        """Rejects a write to a key that a prepared branch has read or will write."""
        if self.branches and (holder := self._writers.get(key) or next(iter(self._readers.get(key, ())), None) or self._range_reader(key)):
            raise self._locked(key, holder)

    def check_writes(self, keys: KeyIndex) -> Work[None]:
        """Does the same as `check_write` for each key in order. It goes through the locks instead if that is less work."""
        if not self.branches:
            return
        is_large = len(keys) > OPERATION_EFFORT * (len(self._writers) + len(self._readers) + self._range_count)
        for batch in batches((yield from self._first_locked(keys)) if is_large else keys):
            locked = [key for key in batch if key in self._writers or key in self._readers]
            for ranges in self._range_readers.values():
                firsts = [(batch[bisect_left(batch, start)], end) for start, end, _, _ in ranges if start <= batch[-1]]
                locked += [key for key, end in firsts if not end or key < end]
                yield len(ranges)
            if locked:
                self.check_write(min(locked))
            yield len(batch) // 2

    def _first_locked(self, keys: KeyIndex) -> Work[list[bytes]]:
        """Returns a list of the lowest locked key, or an empty list."""
        locked: list[bytes] = []
        for batch in batches(chain(self._writers, self._readers)):
            locked += [key for key in batch if key in keys]
            yield len(batch)
        for start, end, _, _ in chain.from_iterable(self._range_readers.values()):
            locked += islice(keys.slice(start, end), 1)
            yield OPERATION_EFFORT
        return [min(locked)] if locked else []

    def check_read(self, key: bytes) -> None:
        """Raises a Refusal if a prepared branch will write `key`. It is called for each key that a new branch has read."""
        if (holder := self._writers.get(key)) is not None:
            raise self._locked(key, holder)

    def check_range(self, start: bytes, end: bytes) -> None:
        """Raises a Refusal if a prepared branch will write a key in the range, even a key that does not exist yet. It is called for each
        range that a new branch has read.
        """
        for key in self._writers:
            if start <= key and (not end or key < end):
                self.check_read(key)

    def check_lease(self, id: int) -> None:
        """Raises a Refusal if the lease cannot be revoked or expired yet, because a prepared branch will attach a key to it."""
        for holder in self._leases.get(id, ()):
            raise Refusal(LOCKED, StoredMessage.LEASE_LOCKED.format(id=id, branch=holder), self.branches[holder].began)

    def _range_reader(self, key: bytes) -> str | None:
        for id, ranges in self._range_readers.items():
            for start, end, _, _ in ranges:
                if start <= key and (not end or key < end):
                    return id
        return None

    def _locked(self, key: bytes, holder: str) -> Refusal:
        return Refusal(LOCKED, StoredMessage.KEY_LOCKED.format(key=key, branch=holder), self.branches[holder].began)

    def _count_ranges(self, count: int) -> None:
        self._range_count += count
        self.check_effort = self._range_count // LOCKS_PER_EFFORT


class Outcomes:
    """The outcomes of finished branches."""

    ROLLED_BACK = -1

    def __init__(self) -> None:
        self.ended: OrderedDict[str, tuple[int, int]] = OrderedDict()
        """Maps the ID of each finished branch that had been prepared to a pair: the start time of its transaction, and its commit revision
        or ROLLED_BACK. The oldest entry comes first.
        """
        self.rolled_back: dict[str, int] = {}
        """For each branch that was rolled back without being prepared, the start time of its transaction. The oldest rollback is first."""
        self.forgotten_ended = 0
        """The latest start time among the branches that were evicted from `ended`."""
        self.forgotten_rolled_back = 0
        """The latest start time among the branches that were evicted from `rolled_back`."""

    def add(self, id: str, began: int, revision: int) -> None:
        """Records the outcome of a branch that was prepared."""
        self.ended[id] = began, revision
        if len(self.ended) > ENDED_MAX:
            _, (oldest_began, _) = self.ended.popitem(last=False)
            self.forgotten_ended = max(self.forgotten_ended, oldest_began)

    def add_rollback(self, id: str, began: int) -> None:
        """Records the rollback of a branch that was never prepared."""
        self.rolled_back[id] = began
        if len(self.rolled_back) > ROLLBACKS_MAX:
            oldest = next(iter(self.rolled_back))
            self.forgotten_rolled_back = max(self.forgotten_rolled_back, self.rolled_back.pop(oldest))

    def revision(self, id: str) -> int | None:
        """Returns the commit revision of a branch, ROLLED_BACK, or None if the branch is unknown."""
        if id in self.rolled_back:
            return self.ROLLED_BACK
        return self.ended[id][1] if id in self.ended else None

    def copy(self) -> Outcomes:
        other = Outcomes()
        other.ended, other.rolled_back = self.ended.copy(), self.rolled_back.copy()
        other.forgotten_ended, other.forgotten_rolled_back = self.forgotten_ended, self.forgotten_rolled_back
        return other

    def rows(self, slice_items: int) -> Iterator[tuple[object, ...]]:
        """Yields the outcomes in batches, each of which can be passed to `extend`. Yields nothing if there are no outcomes."""
        forgotten = self.forgotten_ended, self.forgotten_rolled_back
        ended = ((id, began, revision) for id, (began, revision) in self.ended.items())
        rolled_back = iter(self.rolled_back.items())
        while True:
            some = list(islice(ended, slice_items))
            others = list(islice(rolled_back, slice_items - len(some)))
            if not some and not others:
                return
            yield forgotten, some, others

    def extend(self, forgotten: tuple[int, int], ended: Iterable[tuple[str, int, int]], rolled_back: Iterable[tuple[str, int]]) -> None:
        self.forgotten_ended, self.forgotten_rolled_back = forgotten
        self.ended.update((id, (began, revision)) for id, began, revision in ended)
        self.rolled_back.update(rolled_back)


def _release[Lockable: (bytes, int)](locks: dict[Lockable, Holders], what: Lockable, id: str) -> None:
    holders = locks.get(what)
    if holders is not None:
        holders.pop(id, None)
        if not holders:
            del locks[what]
