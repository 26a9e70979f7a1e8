"""What roles allow, and whether that covers what a request needs."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

from quorate.cluster.wire.needs import Permission, Verb

_WRITE = Verb.WRITE


class Grant(NamedTuple):
    """One right of a role. To read or write, it is for the keys [start, end) of a group, where an empty `end` is no bound."""

    verb: Verb
    group: str = ""
    start: bytes = b""
    end: bytes = b""

    def __str__(self) -> str:
        return str(Permission(*self))


class Rights:
    """Those of one user, whose leases and sessions have the tag `owner`. Ranges that touch or overlap count as one."""

    def __init__(self, grants: Iterable[Grant], owner: bytes) -> None:
        self._grants = sorted(grants)
        self._owner = owner
        self._allows_all = Grant(Verb.ADMINISTER) in self._grants
        self._ranges: dict[tuple[Verb | None, str], tuple[list[bytes], list[bytes]]] = {}
        """By verb and group: the starts, in order, and the ends."""
        for verb, group, start, end in self._grants:
            starts, ends = self._ranges.setdefault((verb, group), ([], []))
            if not ends or (ends[-1] and ends[-1] < start):
                starts.append(start)
                ends.append(end)
            elif ends[-1]:
                ends[-1] = max(ends[-1], end) if end else end

    def allow(self, need: Permission) -> bool:
        verb, group, start, end, owner, _ = need
        if owner == self._owner or self._allows_all or verb is None:
            return True
        ranges = self._ranges.get((verb, group))
        if ranges is None or start is None:
            return ranges is not None
        if end and end < start:
            start, end = end, start  # no key lies there, but a count could tell of those between
        after = bisect_right(ranges[0], start)
        if not after:
            return False
        allowed_end = ranges[1][after - 1]
        return not allowed_end or b"" < end <= allowed_end

    def allow_writing(self, group: str, key: bytes) -> bool:
        """As `allow`, without making a Need: it runs for every write."""
        starts, ends = self._ranges.get((_WRITE, group), ((), ()))
        after = bisect_right(starts, key)
        return (after > 0 and not b"" < ends[after - 1] <= key) or self._allows_all

    def ranges(self, verb: Verb, group: str) -> list[tuple[bytes, bytes]]:
        """Returns the granted ranges of keys, merged and in order."""
        return list(zip(*self._ranges.get((verb, group), ((), ()))))

    def include(self, other: "Rights") -> bool:
        return all(self.allow(Permission(*grant)) for grant in other._grants)
