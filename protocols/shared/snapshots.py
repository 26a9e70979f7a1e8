"""How the log is compacted, replaced by a snapshot, or truncated where another leader's differs.

Rules kept here: never truncate what is committed, never let a snapshot replace what holds all of it; own proposals that went are
superseded only once another entry took their place for good.
"""

from collections.abc import Callable, Collection, Iterable

from quorate.protocols.core import Entry, Reason, Snapshot
from quorate.protocols.shared.log import Blobs
from quorate.protocols.shared.state import LeaderRole, LogState


class Orphans:
    """Own proposals that were truncated: superseded once another entry stands in their place for good, uncertain until then.

    A truncated entry may live on in another log and be proposed again from there; when an entry of another term is committed at its index,
    it cannot. Of one incarnation; bounded by what a leader takes in uncommitted.
    """

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, int]] = []
        """(index, term, origin)"""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, dropped: Iterable[Entry], own_terms: Collection[int]) -> None:
        """Of these entries, just truncated, those that this incarnation proposed."""
        self._waiting += [(entry.index, entry.term, entry.origin) for entry in dropped if entry.origin and entry.term in own_terms]

    def pass_over(self, index: int) -> None:
        """A snapshot stands for everything up to `index`: nobody can tell any more what became of proposals there."""
        self._waiting = [orphan for orphan in self._waiting if orphan[0] > index]

    def settle(self, commit: int, term_at: Callable[[int], int | None]) -> list[int]:
        """The origins whose place another entry took for good."""
        decided = [orphan for orphan in self._waiting if orphan[0] <= commit]
        self._waiting = [orphan for orphan in self._waiting if orphan[0] > commit]
        return [origin for index, term, origin in decided if term_at(index) not in (None, term)]


class Snapshots:
    """Removes entries at either end of the log."""

    def __init__(self, state: LogState[LeaderRole]) -> None:
        self.state = state
        self.blobs = Blobs()
        """What a follower received this turn, as it came: the log need not pack it again."""
        self.orphans = Orphans()

    def truncate(self, index: int, own_terms: set[int]) -> None:
        """The leader's log differs above `index`: ours goes. What we proposed there may still commit elsewhere."""
        state, log = self.state, self.state.log
        state.note("truncated", index=index, last=log.last)
        assert index >= state.commit, (state, index)
        self.blobs.clear()
        self._drop_written(index)
        self.orphans.add(log.truncate(index), own_terms)
        # What was in force before the configurations that went is again.
        while state.configurations[-1].index > index and len(state.configurations) > 1:
            state.configurations.pop()

    def _drop_written(self, index: int) -> None:
        """On the disk too, with the batch that is being gathered."""
        out = self.state.out
        if self.state.log.written > index:
            out.truncate = index if out.truncate is None else min(out.truncate, index)

    def settle_orphans(self) -> None:
        """Own proposals whose place another entry took for good are superseded: definitely without effect."""
        state = self.state
        if self.orphans:
            for origin in self.orphans.settle(state.commit, state.log.term_at):
                state.refuse(origin, Reason.SUPERSEDED, state.leader)

    def compact(self, snapshot: Snapshot) -> None:
        """Our own snapshot, of what was handed out, is durable."""
        state = self.state
        assert snapshot.index <= state.handed and snapshot.index <= state.log.durable, (state, snapshot)
        if not state.is_covered(snapshot):
            state.compact(snapshot)

    def install(self, snapshot: Snapshot) -> bool:
        """A leader's snapshot of more than is committed here is durable here. Whether it replaced the state."""
        state, log = self.state, self.state.log
        if log.term_at(snapshot.index) == snapshot.term:
            # Our log holds all of it: commit that far instead, nothing is passed over.
            state.commit = snapshot.index
            return False
        self._drop_written(snapshot.index)
        log.reset(snapshot.index, snapshot.term)
        self.blobs.clear()
        self.orphans.pass_over(snapshot.index)
        state.configurations = [snapshot.configuration.proposed_in(snapshot.term)]
        state.snapshot = state.out.snapshot = snapshot
        # It covers all that was committed here and not yet given out.
        state.commit = state.handed = snapshot.index
        state.note("snapshot_installed", index=snapshot.index)
        return True
