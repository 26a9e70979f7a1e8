"""The changes that Fast Paxos makes to phase 1 and to the classic rounds of Multi-Paxos.

Phase 1 keeps every reported vote, not only the highest one, because the acceptors in a fast round may have voted for different values.
During a fast round, the leader does not assign the slots above its last proposal.
"""

from quorate.protocols.core import Entry, Kind, NodeId, Reason, Token
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.votes import vote_of
from quorate.protocols.fastpaxos.voting import FastVoting
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.preparing import Prepares
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Leader, PhaseOne, Preparing
from quorate.protocols.shared.log import HEADER_SIZE


class FastPrepares(Prepares):
    """Runs phase 1 and keeps each acceptor's complete report."""

    def __init__(self, state: FastState, acceptor: Acceptor) -> None:
        super().__init__(state, acceptor)
        self.votes: dict[NodeId, dict[int, Entry]] = {}

    def begin(self, me: Preparing) -> None:
        self.votes.clear()
        super().begin(me)

    def _report(self, phase: PhaseOne, acceptor: NodeId, entry: Entry) -> None:
        role = self.state.role
        if entry.index > (role.opened if isinstance(role, Leader) else self.state.commit):
            self.votes.setdefault(acceptor, {})[entry.index] = entry
            phase.end = max(phase.end, entry.index)


class FastProposals(Proposals):
    """Proposes the leader's values in classic rounds."""

    def __init__(self, state: FastState, acceptor: Acceptor, prepares: FastPrepares, voting: FastVoting) -> None:
        super().__init__(state, acceptor, prepares)
        self.fast_state = state
        self.reports = prepares
        self.voting = voting
        self.blocked = False
        """True while a fast round is running or its votes are being collected. The leader assigns no slots during that time."""
        self.picked_to = 0
        """The highest reported slot for which a value has been picked."""
        self.sent_before: set[Token] = set()
        """The IDs of resent values that have been queued for a slot since the last fast round. They are kept to detect duplicates."""
        self.never_sent_fast: set[Token] = set()
        """This node's own proposals that were never submitted in a fast round. Each of these proposals is assigned at most one slot."""

        self.fast_chosen: set[int] = set()
        """The slots above the commit index that a fast round has already decided."""

    @staticmethod
    def size(data: bytes) -> int:
        return len(data) + HEADER_SIZE

    def is_within_reach(self, me: Leader, slot: int) -> bool:
        """Returns True if the slot is within the window of open slots and a quorum of its acceptors has promised this ballot."""
        return super().may_open(me, slot)

    def may_open(self, me: Leader, slot: int) -> bool:
        if self.blocked or self.picked_to < slot <= me.phase.end:
            return False
        if me.waiting and me.waiting[0][0] in self.sent_before and slot > me.phase.end:
            # As in a fast round, a value that has votes elsewhere may get a slot only within `fast_window` slots of the commit index.
            return slot <= self.state.commit + self.fast_state.fast_options.fast_window and self.is_within_reach(me, slot)
        return self.is_within_reach(me, slot)

    def open_all(self, me: Leader) -> None:
        before = -1
        while not self.blocked and me.opened > before:
            before = me.opened
            self._pick_reported(me)
            super().open_all(me)

    def _pick_reported(self, me: Leader) -> None:
        """Uses rule O4 to pick a value for each slot that has a vote in the phase 1 reports. It stops at the first slot that belongs to a
        different configuration.
        """
        state, phase = self.fast_state, me.phase
        low = max(me.opened, self.picked_to) + 1
        if low > phase.end or not self.is_within_reach(me, low):
            return
        configuration = state.governing(low)
        high = low
        while high < min(phase.end, state.commit + state.options.alpha) and state.governing(high + 1) is configuration:
            high += 1
        quorum = [name for name in sorted(configuration.voters) if phase.complete.get(name, 0)]
        votes = {name: self.reports.votes.get(name, {}) for name in quorum}
        reports = {name: {slot: vote_of(entry) for slot, entry in known.items()} for name, known in votes.items()}
        entries = {(slot, vote_of(entry).value): entry for known in votes.values() for slot, entry in known.items()}
        for slot, value in self.voting.pick(range(low, high + 1), reports).items():
            phase.reported[slot] = entries[slot, value]
        self.picked_to = high

    def _open_run(self, me: Leader, first: int) -> None:
        if not self.sent_before:
            super()._open_run(me, first)
            return
        # Values get their slots one at a time, because the `fast_window` limit might apply to any of them.
        token, data = me.waiting.popleft()
        me.batch_bytes += self.size(data)
        self._open(me, Entry(first, self.state.ballot, token, Kind.COMMAND, data))

    def choose(self, me: Leader) -> None:
        super().choose(me)
        state, commit = self.state, self.state.commit
        while commit + 1 in self.fast_chosen:
            commit += 1
            self.fast_chosen.discard(commit)
        if commit > state.commit:
            state.choose(commit)
            super().choose(me)  # Later slots that are already chosen can now be committed too.

    def open_picked(self, me: Leader, entry: Entry) -> None:
        """Proposes the entry in the next slot."""
        assert entry.index == me.opened + 1 and self.is_within_reach(me, entry.index), (self.state, entry)
        self._open(me, entry)

    def stop(self, me: Leader, ballot: int) -> None:
        """Settles the proposals after this node has stepped down.

        A proposal that was never sent for a fast round is refused if it has no slot, and otherwise remains pending in its slot. All other
        values are resent by their proposers.
        """
        state, log = self.state, self.state.log
        for token, _ in me.waiting:
            if token in self.never_sent_fast:
                state.refuse(token, Reason.NOT_LEADER, state.leader)
                self.never_sent_fast.discard(token)
        entries = [log.get(slot) for slot in range(state.commit + 1, me.opened + 1)]
        own = [entry for entry in entries if entry is not None and entry.kind == Kind.COMMAND and entry.origin in self.never_sent_fast]
        self.acceptor.orphans.add(own, {ballot})
        state.drop_proposed_configurations()
        self.never_sent_fast.clear()
        self.sent_before.clear()
        self.picked_to = 0
        self.fast_chosen.clear()
