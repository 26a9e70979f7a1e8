"""Tracks which log segments each group still needs, so that older segments can be freed.

A group needs the segments that contain its newest voting state (`promise`), its newest snapshot reference (`mark`), or entries after that
snapshot. Truncated entries are not needed. Segments are freed oldest first, so truncated entries cannot outlive the record that truncated
them.

This module is first used by recovery, before the log thread starts. From then on, it is changed only by the log thread.
"""

from dataclasses import dataclass, field


@dataclass(slots=True)
class GroupRetention:
    """Tracks the records that one group still needs, and the segments that contain them. `version` is incremented for each record that the
    group writes.
    """

    name: str
    version: int = 0
    mark: bytes | None = None
    mark_index: int = 0
    mark_segment: int = 0
    promise: bytes | None = None
    promise_segment: int = 0
    last_in: dict[int, int] = field(default_factory=dict)
    """The group's highest valid entry index in each segment, keyed by segment number in ascending order."""
    bytes_in: dict[int, int] = field(default_factory=dict)
    """The size of the entries that the group wrote to each segment in `last_in`."""

    def note(
        self, segment: int, mark: bytes | None, mark_index: int, truncate: int | None, promise: bytes | None, last: int | None, size: int
    ) -> None:
        """Updates the group's retention state for a new record that is durable in the given segment. `size` is the size of its entries."""
        self.version += 1
        if mark is not None:
            self.mark, self.mark_index, self.mark_segment = mark, mark_index, segment
            self._keep_above(mark_index)
        if truncate is not None:
            for number, highest in self.last_in.items():
                if highest > truncate:
                    self.last_in[number] = truncate
            self._keep_above(self.mark_index)
        if promise is not None:
            self.promise, self.promise_segment = promise, segment
        if last is not None and last > self.mark_index:
            self.bytes_in[segment] = self.bytes_in.get(segment, 0) + size
            if last > self.last_in.get(segment, 0):
                self.last_in[segment] = last

    @property
    def entry_bytes(self) -> int:
        """An upper bound on the size of the entries that the group still needs."""
        return sum(self.bytes_in.values())

    @property
    def oldest_entries(self) -> int | None:
        return next(iter(self.last_in), None)

    def oldest(self, current: int) -> int:
        """Returns the number of the oldest segment that this group needs. If the group needs no segment, returns the current segment's
        number (`current`).
        """
        oldest = current if self.mark is None else min(current, self.mark_segment)
        if self.promise is not None:
            oldest = min(oldest, self.promise_segment)
        entries = self.oldest_entries
        return oldest if entries is None else min(oldest, entries)

    def _keep_above(self, index: int) -> None:
        if any(highest <= index for highest in self.last_in.values()):
            self.last_in = {number: highest for number, highest in self.last_in.items() if highest > index}
            self.bytes_in = {number: self.bytes_in[number] for number in self.last_in}


class Retention:
    """Tracks the segments that each group needs, and the number of the oldest segment on disk."""

    def __init__(self, oldest: int) -> None:
        self.groups: dict[str, GroupRetention] = {}
        self.oldest = oldest
        self._oldest_group: GroupRetention | None = None
        """The group that needed the oldest segment when all groups were last examined."""

    def of(self, name: str) -> GroupRetention:
        kept = self.groups.get(name)
        if kept is None:
            kept = self.groups[name] = GroupRetention(name)
        return kept

    def oldest_needed(self, current: int) -> int:
        """Returns the number of the oldest segment that any group needs.

        This runs for every disk write, so all groups are examined only after the group that pinned the oldest segment has released it.
        """
        kept = self._oldest_group
        if kept is None or kept.oldest(current) > self.oldest:
            kept = self._oldest_group = min(self.groups.values(), key=lambda kept: kept.oldest(current), default=None)
        return current if kept is None else kept.oldest(current)

    def blockers(self, current: int, below: int) -> list[GroupRetention]:
        """Returns the groups that still need a segment whose number is less than the given limit (`below`)."""
        return [kept for kept in self.groups.values() if kept.oldest(current) < below]
