"""The global row locks of AT mode. The locks record which rows each undecided transaction has written.

A transaction that requests a global lock already holds the row's lock in the database. At most one transaction therefore waits for each
global lock, while any other transactions queue in the database. This module needs no wait queue of its own. Several branches of a
transaction may lock the same row. The row is free once all of them have released it.

Different databases can have the same name, and therefore the same row keys. Two such keys do not conflict if they have different scopes. A
key without a scope, such as that of an older release, could be in any of those databases, so it conflicts with all of them.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from quorate.steps import Steps
from quorate.transactions.model.encoding import STEP_ITEMS
from quorate.transactions.model.records import unscoped

HELD_MAX = 500_000
"""The maximum total number of locked rows. At this limit, the locks take about 130 MB on each node."""


class RowLocks:
    def __init__(self) -> None:
        self._holders: dict[bytes, str] = {}
        """The gid of the transaction that holds each row."""
        self._scoped: dict[bytes, tuple[bytes, ...]] = {}
        """The held keys that have a scope, by the rest of the key."""
        self._shared: dict[bytes, int] = {}
        """For each row that is locked by several branches of one transaction, the number of those branches minus one."""
        self.branches: dict[tuple[str, str], tuple[bytes, ...]] = {}
        """The rows that each branch holds, by gid and branch."""

    def __len__(self) -> int:
        return len(self._holders)

    def taken(self, gid: str, keys: Iterable[bytes], is_holding: Callable[[str], bool] = lambda gid: True) -> tuple[bytes, str] | None:
        """Finds the first row in `keys` that another transaction has locked. Returns the row's key and that transaction's gid, or None."""
        for key in keys:
            row = unscoped(key)
            # Sorting gives the same result on a replica that has read its locks from a snapshot.
            for rival in (row, *sorted(self._scoped.get(row, ()))) if row == key else (row, key):
                if (holder := self._holders.get(rival, gid)) != gid and is_holding(holder):
                    return row, holder
        return None

    def take(self, gid: str, branch: str, keys: Sequence[bytes]) -> None:
        """Locks the rows in `keys` for a branch, skipping any key that another transaction holds."""
        known = dict.fromkeys(self.branches.get((gid, branch), ()))
        new = tuple(dict.fromkeys(key for key in keys if key not in known and self._holders.get(key, gid) == gid))
        for key in new:
            if key in self._holders:
                self._shared[key] = self._shared.get(key, 0) + 1
            else:
                self._holders[key] = gid
                if (row := unscoped(key)) != key:
                    self._scoped[row] = (*self._scoped.get(row, ()), key)
        if new:
            self.branches[gid, branch] = (*known, *new)

    def release(self, gid: str, branch: str) -> Steps[None]:
        for number, key in enumerate(self.branches.pop((gid, branch), ())):
            if number % STEP_ITEMS == 0:
                yield
            others = self._shared.pop(key, 0)
            if others > 1:
                self._shared[key] = others - 1
            elif not others:
                del self._holders[key]
                if (row := unscoped(key)) != key and len(scoped := self._scoped.pop(row)) > 1:
                    self._scoped[row] = tuple(each for each in scoped if each != key)

    def encode(self, slice_items: int) -> Iterator[list[tuple[str, str, tuple[bytes, ...]]]]:
        """Returns the locks in slices, for a snapshot."""
        rows = [(gid, branch, keys) for (gid, branch), keys in self.branches.items()]
        return (rows[start : start + slice_items] for start in range(0, len(rows), slice_items))

    def copy(self) -> RowLocks:
        """Returns a partial copy that supports only `encode`."""
        copied = RowLocks()
        copied.branches = self.branches.copy()
        return copied
