"""What branches of distributed transactions hold of a store between their preparation and the decision, and how branches have ended.

Rules kept here, each with a test of what goes wrong without it:
- a branch is prepared only if everything that it has read is unchanged (`validates_reads`);
- until it is finished nobody writes what it has read, or writes or prepares what it will write (`locks`);
- once it is rolled back it cannot be prepared any more, however late the command comes (`remembers_rollbacks`).

Nobody waits for a lock: who meets one is refused. Plain reads do not look at locks, and see the state before the transaction.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple, TypeVar

from quorate.cluster.kv_api.codes import LOCKED
from quorate.cluster.kv_api.commands import Seen, SeenRange, Write
from quorate.cluster.kv_api.limits import Refusal

ENDED_MAX = 20_000
"""Branches that were prepared here and whose outcome is remembered, some 4 MB: for a FINISH that is repeated. A PREPARE comes once, because
its client sends it in a session."""
ROLLBACKS_MAX = 100_000
"""Rollbacks of branches that were never prepared here, some 20 MB. They are rare: a caller died, or gave up in the middle of a request.
When there are more, the oldest are forgotten, and branches of transactions that began no later can no longer be prepared: so a PREPARE that
comes after its rollback is refused, however late it comes."""
OLDEST_COUNT = 1_000
"""Outcomes that are next to be forgotten and are looked up at once."""

ITEM_BYTES = 400
"""About what one locked key or range takes beyond its bytes."""


class Rules:
    """What keeps distributed transactions serializable and leaves no lock behind. Tests take one out at a time."""

    def validates_reads(self) -> bool:
        return True

    def locks(self) -> bool:
        return True

    def remembers_rollbacks(self) -> bool:
        return True


class Branch(NamedTuple):
    """One that is prepared."""

    began: int
    """When its transaction began, by the clock of whoever coordinates: of two that meet, the older one may be repeated for longer."""
    reads: tuple[Seen, ...]
    ranges: tuple[SeenRange, ...]
    writes: tuple[Write, ...]

    @property
    def size(self) -> int:
        """About the bytes that it takes."""
        size = ITEM_BYTES * (len(self.reads) + len(self.ranges) + len(self.writes))
        for key, _ in self.reads:
            size += len(key)
        for start, end, *_ in self.ranges:
            size += len(start) + len(end)
        for key, value, _ in self.writes:
            size += len(key) + len(value or b"")
        return size


Holders = dict[str, None]
"""Ids of branches, in the order in which they came."""
Lockable = TypeVar("Lockable", bytes, int)
"""A key or a lease."""


class Locks:
    """Of one store."""

    def __init__(self, rules: Rules | None = None) -> None:
        self.rules = rules or Rules()
        self.branches: dict[str, Branch] = {}
        """Those that are prepared, by id. Each write looks whether there are any."""
        self.byte_count = 0
        """About what they take."""
        self.outcomes = Outcomes()
        self._writers: dict[bytes, str] = {}
        self._readers: dict[bytes, Holders] = {}
        self._range_readers: dict[str, tuple[SeenRange, ...]] = {}
        self._leases: dict[int, Holders] = {}

    def add(self, id: str, branch: Branch) -> None:
        """Nobody else holds what it locks."""
        self.branches[id] = branch
        self.byte_count += branch.size
        if not self.rules.locks():
            return
        for key, _ in branch.reads:
            self._readers.setdefault(key, {})[id] = None
        if branch.ranges:
            self._range_readers[id] = branch.ranges
        for key, _, lease in branch.writes:
            assert key not in self._writers, (key, id)
            self._writers[key] = id
            if lease:
                self._leases.setdefault(lease, {})[id] = None

    def remove(self, id: str) -> Branch | None:
        """Unlock what it holds; None if it is not prepared."""
        branch = self.branches.pop(id, None)
        if branch is None:
            return None
        self.byte_count -= branch.size
        for key, _ in branch.reads:
            _release(self._readers, key, id)
        self._range_readers.pop(id, None)
        for key, _, lease in branch.writes:
            self._writers.pop(key, None)
            if lease:
                _release(self._leases, lease, id)
        return branch

    def check_write(self, key: bytes) -> None:
        """Refuse to write a key that a branch has read or will write."""
        if not self.branches:
            return
        holder = self._writers.get(key)
        if holder is None and (self._readers or self._range_readers):
            holder = next(iter(self._readers.get(key, ())), None) or self._range_reader(key)
        if holder is not None:
            raise self._locked(f"the key {key!r:.80} is", holder)

    def check_read(self, key: bytes) -> None:
        """Refuse to prepare a branch that has read what another will write."""
        if (holder := self._writers.get(key)) is not None:
            raise self._locked(f"the key {key!r:.80} is", holder)

    def check_range(self, start: bytes, end: bytes) -> None:
        """The same for all keys of a range, also those that do not exist yet."""
        for key, holder in self._writers.items():
            if _is_within(key, start, end):
                raise self._locked(f"the key {key!r:.80} is", holder)

    def check_lease(self, id: int, keys: Iterable[bytes]) -> None:
        """Refuse to end a lease with these keys while a branch holds one of them, or will put another on it."""
        if not self.branches:
            return
        if id in self._leases:
            raise self._locked(f"lease {id} is", next(iter(self._leases[id])))
        for key in keys:
            self.check_write(key)

    def _range_reader(self, key: bytes) -> str | None:
        for id, ranges in self._range_readers.items():
            if any(_is_within(key, start, end) for start, end, *_ in ranges):
                return id
        return None

    def _locked(self, what: str, holder: str) -> Refusal:
        message = f"{what} locked by {holder}, a branch of a transaction that has not ended yet; nothing was written, try again"
        return Refusal(LOCKED, message, self.branches[holder].began)


class Outcomes:
    """How branches have ended."""

    ROLLED_BACK = -1

    def __init__(self) -> None:
        self.ended: dict[str, tuple[int, int]] = {}
        """Of those that were prepared: when their transactions began, and the revision of the commit or ROLLED_BACK. Oldest first."""
        self.rolled_back: dict[str, int] = {}
        """When the transactions of the others began; oldest rollback first."""
        self.forgotten_ended = 0
        """The latest beginning of one that is no longer in `ended`."""
        self.forgotten_rolled_back = 0
        """... in `rolled_back`."""
        self._oldest: deque[str] = deque()
        """The first keys of `ended`, looked up together: to find its first key a dictionary passes all that were deleted before it."""

    def add(self, id: str, began: int, revision: int) -> None:
        """Of a branch that was prepared."""
        self.ended[id] = began, revision
        if len(self.ended) > ENDED_MAX:
            if not self._oldest:
                self._oldest.extend(islice(self.ended, OLDEST_COUNT))
            oldest = self._oldest.popleft()
            self.forgotten_ended = max(self.forgotten_ended, self.ended.pop(oldest)[0])

    def add_rollback(self, id: str, began: int) -> None:
        """Of a branch that was not."""
        self.rolled_back[id] = began
        if len(self.rolled_back) > ROLLBACKS_MAX:
            oldest = next(iter(self.rolled_back))
            self.forgotten_rolled_back = max(self.forgotten_rolled_back, self.rolled_back.pop(oldest))

    def revision(self, id: str) -> int | None:
        """That of the commit, or ROLLED_BACK; None for a branch that is not known."""
        if id in self.rolled_back:
            return self.ROLLED_BACK
        return self.ended[id][1] if id in self.ended else None

    def copy(self) -> "Outcomes":
        other = Outcomes()
        other.ended, other.rolled_back = self.ended.copy(), self.rolled_back.copy()
        other.forgotten_ended, other.forgotten_rolled_back = self.forgotten_ended, self.forgotten_rolled_back
        return other

    def rows(self, slice_items: int) -> Iterator[tuple[object, ...]]:
        """All of it in slices that `extend` takes; none if there is nothing to remember."""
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


def _release(locks: dict[Lockable, Holders], what: Lockable, id: str) -> None:
    holders = locks.get(what)
    if holders is not None:
        holders.pop(id, None)
        if not holders:
            del locks[what]


def _is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return start <= key and (not end or key < end)
