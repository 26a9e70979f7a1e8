"""Log compaction, snapshot installation, and truncation of entries that conflict with a new leader's log.

Committed entries are never truncated, and a snapshot never replaces a log that already contains all of its entries. A truncated proposal of
this node is reported as superseded only after another entry has been committed at its index.
"""

from collections.abc import Callable, Collection, Iterable

from quorate.protocols.core import Entry, Reason, Snapshot
from quorate.protocols.shared.log import ReceivedBlobs
from quorate.protocols.shared.state import LeaderRole, LogState


class TruncatedProposals:
    """Tracks the proposals of this node that were removed from its log by a truncation. The outcome of such a proposal is uncertain until
    another entry is committed at its index.

    A truncated entry may survive in another node's log and be replicated again from there. This can no longer happen once an entry of
    another term is committed at its index. Only proposals since the last restart are tracked, and their number is bounded by the limit on a
    leader's uncommitted proposals.
    """

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, int]] = []
        """The truncated proposals, as (index, term, proposal ID)."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, dropped: Iterable[Entry], own_terms: Collection[int]) -> None:
        """Starts tracking the truncated entries, but only those that this node has proposed since it last started."""
        self._waiting += [(entry.index, entry.term, entry.origin) for entry in dropped if entry.origin and entry.term in own_terms]

    def on_snapshot_installed(self, index: int) -> None:
        """Forgets the proposals up to `index`. A snapshot has replaced that part of the log, so their outcome cannot be determined."""
        self._waiting = [orphan for orphan in self._waiting if orphan[0] > index]

    def settle(self, commit: int, term_at: Callable[[int], int | None]) -> list[int]:
        """Returns the IDs of the proposals that were superseded, because another entry has been committed at their index."""
        decided = [orphan for orphan in self._waiting if orphan[0] <= commit]
        self._waiting = [orphan for orphan in self._waiting if orphan[0] > commit]
        return [origin for index, term, origin in decided if term_at(index) not in (None, term)]


class Snapshots:
    """Compacts the log, installs snapshots, and truncates conflicting entries."""

    def __init__(self, state: LogState[LeaderRole]) -> None:
        self.state = state
        self.blobs = ReceivedBlobs()
        """The serialized entries that a follower received in the current batch. They are written to the log without re-encoding.
        """
        self.orphans = TruncatedProposals()

    def truncate(self, index: int, own_terms: set[int]) -> None:
        """Removes the entries above the given index, because they conflict with the leader's log.

        If this node proposed any of those entries, it keeps tracking them, because another leader might still commit them.
        """
        state, log = self.state, self.state.log
        state.note("truncated", index=index, last=log.last)
        assert index >= state.commit, (state, index)
        self.blobs.clear()
        self._drop_written(index)
        self.orphans.add(log.truncate(index), own_terms)
        # Revert to the configuration that was in effect before the truncated ones.
        while state.configurations[-1].index > index and len(state.configurations) > 1:
            state.configurations.pop()

    def _drop_written(self, index: int) -> None:
        """Adds the truncation to the current batch, so that it also happens on disk."""
        out = self.state.out
        if self.state.log.written > index:
            out.truncate = index if out.truncate is None else min(out.truncate, index)

    def settle_orphans(self) -> None:
        """Refuses each truncated proposal whose index now holds another committed entry. Such a proposal has definitely had no effect."""
        state = self.state
        if self.orphans:
            for origin in self.orphans.settle(state.commit, state.log.term_at):
                state.refuse(origin, Reason.SUPERSEDED, state.leader)

    def compact(self, snapshot: Snapshot) -> None:
        """Compacts the log after a local snapshot has become durable."""
        state = self.state
        assert snapshot.index <= state.delivered and snapshot.index <= state.log.durable, (state, snapshot)
        if not state.is_covered(snapshot):
            state.compact(snapshot)

    def install(self, snapshot: Snapshot) -> bool:
        """Installs a leader's durable snapshot that is ahead of the local commit index. Returns True if the snapshot replaced the state."""
        state, log = self.state, self.state.log
        if log.term_at(snapshot.index) == snapshot.term:
            # The local log contains all entries of the snapshot, so commit them instead of skipping them.
            state.commit = snapshot.index
            return False
        self._drop_written(snapshot.index)
        log.reset(snapshot.index, snapshot.term)
        self.blobs.clear()
        self.orphans.on_snapshot_installed(snapshot.index)
        state.configurations = [snapshot.configuration.proposed_in(snapshot.term)]
        state.snapshot = state.out.snapshot = snapshot
        # The snapshot covers all entries that were committed here but not yet delivered.
        state.commit = state.delivered = snapshot.index
        state.note("snapshot_installed", index=snapshot.index)
        return True
