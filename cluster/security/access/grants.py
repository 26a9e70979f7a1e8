"""The permissions that roles grant, and the logic that checks a request against those permissions."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

from quorate.cluster.wire.permissions import LeaseKeyPermission, Permission, Verb

_WRITE = Verb.WRITE


class Grant(NamedTuple):
    """One permission granted to a role. Read and write grants apply to the keys [start, end) of a group, and an empty `end` means no upper
    bound.
    """

    verb: Verb
    group: str = ""
    start: bytes = b""
    end: bytes = b""

    def __str__(self) -> str:
        return str(Permission(*self))


class PermissionSet:
    """The permissions of one user. `owner` is the tag that marks this user's leases and sessions. Adjacent and overlapping key ranges are
    merged.
    """

    def __init__(self, grants: Iterable[Grant], owner: bytes) -> None:
        self._grants = sorted(grants)
        self._owner = owner
        self._allows_all = Grant(Verb.ADMINISTER) in self._grants
        self._ranges: dict[tuple[Verb | None, str], tuple[list[bytes], list[bytes]]] = {}
        """For each verb and group, two parallel sorted lists: the starts and the ends of the granted key ranges."""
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
        if type(need) is LeaseKeyPermission and need.keys:
            return self.allow(Permission(verb, group, min(need.keys), max(need.keys) + b"\0")) or all(map(self.allow, need.of_each_key()))
        ranges = self._ranges.get((verb, group))
        if ranges is None or start is None:
            return ranges is not None or (verb is Verb.COMPACT and (Verb.OPERATE, "") in self._ranges)
        if end and end < start:
            start, end = end, start  # An inverted range contains no keys, but its count could reveal the keys between its bounds.
        after = bisect_right(ranges[0], start)
        if not after:
            return False
        allowed_end = ranges[1][after - 1]
        return not allowed_end or b"" < end <= allowed_end

    def allow_writing(self, group: str, key: bytes) -> bool:
        """Returns True if the user can write `key`. This check runs for every write, so it avoids the cost of creating a `Permission`
        object.
        """
        starts, ends = self._ranges.get((_WRITE, group), ((), ()))
        after = bisect_right(starts, key)
        return (after > 0 and not b"" < ends[after - 1] <= key) or self._allows_all

    def ranges(self, verb: Verb, group: str) -> list[tuple[bytes, bytes]]:
        """Returns the granted key ranges, merged and sorted."""
        return list(zip(*self._ranges.get((verb, group), ((), ()))))

    def include(self, other: PermissionSet) -> bool:
        return all(self.allow(Permission(*grant)) for grant in other._grants)
