"""Global row locks of the AT mode: which undecided transaction has written which rows of which database.

Who asks for a lock holds the row in its database already, so at most one transaction waits for each: the queue behind it is the database's,
and none is kept here. Several branches of a transaction may have the same row: it is free when the last of them is.
"""

from collections.abc import Iterable, Iterator, Sequence

HELD_MAX = 500_000
"""In all, some 100 MB at each node."""


class RowLocks:
    def __init__(self) -> None:
        self._holders: dict[bytes, str] = {}
        """The transaction that has each row."""
        self._shared: dict[bytes, int] = {}
        """How many further branches of it have the row, where there are any."""
        self.branches: dict[tuple[str, str], tuple[bytes, ...]] = {}
        """The rows that a transaction has by each of its branches."""

    def __len__(self) -> int:
        return len(self._holders)

    def taken(self, gid: str, keys: Iterable[bytes]) -> tuple[bytes, str] | None:
        """The first of these rows that another transaction has, and which."""
        return next(((key, holder) for key in keys if (holder := self._holders.get(key, gid)) != gid), None)

    def take(self, gid: str, branch: str, keys: Sequence[bytes]) -> None:
        """Those that no other transaction has."""
        known = dict.fromkeys(self.branches.get((gid, branch), ()))
        new = tuple(dict.fromkeys(key for key in keys if key not in known and self._holders.get(key, gid) == gid))
        for key in new:
            if key in self._holders:
                self._shared[key] = self._shared.get(key, 0) + 1
            else:
                self._holders[key] = gid
        if new:
            self.branches[gid, branch] = (*known, *new)

    def release(self, gid: str, branch: str) -> None:
        for key in self.branches.pop((gid, branch), ()):
            others = self._shared.pop(key, 0)
            if others > 1:
                self._shared[key] = others - 1
            elif not others:
                del self._holders[key]

    def encode(self, slice_items: int) -> Iterator[list[tuple[str, str, tuple[bytes, ...]]]]:
        """For a snapshot."""
        rows = [(gid, branch, keys) for (gid, branch), keys in self.branches.items()]
        return (rows[start : start + slice_items] for start in range(0, len(rows), slice_items))

    def copy(self) -> "RowLocks":
        """For `encode` only."""
        copied = RowLocks()
        copied.branches = self.branches.copy()
        return copied
