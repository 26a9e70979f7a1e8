"""The state that the components of a Multi-Paxos node share: identity, persistent state, clocks and pending effects.

The promised ballot and the highest-ballot vote in each slot are persistent, and are durable before any response depends on them. Everything
else is rebuilt after a restart. The commit index, up to which all slots are chosen, starts at the snapshot.
"""

from collections import deque
from collections.abc import Iterable
from random import Random

from quorate.protocols.core import Configuration, Entry, Message, NodeId, Note, Snapshot, original
from quorate.protocols.multipaxos.messages import Promised
from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.multipaxos.roles import Follower, Leader, Role
from quorate.protocols.multipaxos.rules import Rules
from quorate.protocols.multipaxos.slots import Slots
from quorate.protocols.shared.leadership import ElectedState
from quorate.protocols.shared.state import check_term, may_have_restarted


class PaxosState(ElectedState[Leader]):
    """The state of one node. All components may read it, but only the engine changes the role."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: MultiPaxosOptions,
        rules: Rules,
        rng: Random,
        incarnation: int,
        promise: Promised | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        super().__init__(node, snapshot)
        self.options: MultiPaxosOptions = options
        self.rules: Rules = rules
        self.rng = rng
        self.incarnation = incarnation
        self.restarted = may_have_restarted(members, promise, snapshot, entries)
        base, base_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        # Slots that the snapshot covers are dropped at a restart, because the stored votes for those slots might not be for the chosen
        # values.
        self.log: Slots = Slots(base, base_term, [entry for entry in entries if entry.index > base])
        self.ballot = promise.ballot if promise else 0
        """The highest promised ballot. On a leader, this is its own ballot."""
        member = members.get(node)
        self.number = promise.number if promise is not None and promise.number else 0 if member is None else member.number
        """This node's numeric member ID, or 0 while it is unknown. The ID changes when the node's disk is replaced."""
        self.seen = self.ballot
        """The highest ballot that this node has seen."""
        self.save_due = False
        """True if the hard state must be written although `send_after_promise` need not wait for it. For example, the commit index is
        written when a new configuration has taken effect.
        """
        self.known_durable = base
        """The commit index that this node would still know after a crash."""
        self.known_pending: deque[tuple[int, int]] = deque()
        """The unsynced write batches that store a commit index, as (serial number, commit index)."""
        self.configurations = [snapshot.configuration if snapshot else members]
        """The configuration that governs the next slot, followed by all later chosen configurations.

        On a leader, the list also includes a configuration that the leader has proposed.
        """
        if promise is not None and promise.chosen > base:
            self.choose(min(promise.chosen, self.log.filled))
            self.known_durable, self.save_due = self.commit, False
        self.role: Role = Follower(upto=self.commit)

    def __repr__(self) -> str:
        role = type(self.role).__name__
        return f"<{role} {self.node} ballot={self.ballot} commit={self.commit}/{self.log.last} durable={self.log.durable}>"

    @property
    def leader(self) -> NodeId | None:
        role = self.role
        if isinstance(role, Leader):
            return self.node
        return role.leader if isinstance(role, Follower) else None

    @property
    def serving(self) -> Leader | None:
        return self.role if isinstance(self.role, Leader) else None

    @property
    def configuration(self) -> Configuration:
        """The latest known configuration, which might not have taken effect yet."""
        return self.configurations[-1]

    def governing(self, slot: int) -> Configuration:
        """Returns the configuration whose acceptors decide a slot. The slot must be at most `alpha` above the commit index."""
        known = self.configurations
        return known[0] if len(known) == 1 else self.rules.governing(known, slot, self.options.alpha)

    @property
    def present(self) -> Configuration:
        """The configuration that governs the first unchosen slot."""
        return self.governing(self.commit + 1)

    def decides(self, configuration: Configuration) -> bool:
        """Returns True if this node is an acceptor in the configuration.

        The member ID is compared as well as the name, because in an old configuration the name might refer to a disk that has since been
        replaced.
        """
        member = configuration.get(self.node)
        return member is not None and member.voter and self.rules.is_same_acceptor(member.number, self.number)

    @property
    def governed(self) -> int:
        """The highest slot whose configuration, if it contains one, applies to all undecided slots. It equals the commit index + 1 -
        `alpha`, or 0 if that is negative.
        """
        return max(0, self.commit + 1 - self.options.alpha)

    def set_ballot(self, ballot: int) -> None:
        assert ballot > self.ballot, (self, ballot)
        self.ballot = ballot
        self.seen = max(self.seen, ballot)
        self.unsaved = True

    def note_ballot(self, heard: int) -> None:
        """Records a ballot that some node has promised, so that this node's next ballot is higher."""
        check_term(heard, self.seen)
        self.seen = max(self.seen, heard)

    def promise(self) -> Message:
        return Promised(self.rules.ballot_to_persist(self.ballot), self.rules.chosen_to_persist(self.commit), self.number)

    def mark_known(self, serial: int) -> None:
        """Records that the current commit index is saved in the write batch with the given serial number."""
        self.save_due = False
        self.known_pending.append((serial, self.commit))

    def synced(self, serial: int) -> list[Entry]:
        """Records that all write batches up to the given serial number are durable, and returns the votes that have become durable."""
        self.mark_synced(serial)
        while self.known_pending and self.known_pending[0][0] <= serial:
            self.known_durable = self.known_pending.popleft()[1]
        return self.log.synced(serial)

    def choose(self, commit: int) -> None:
        """Marks all slots up to `commit` as chosen. The local log must contain their chosen values."""
        log, before = self.log, self.commit
        assert before <= commit <= log.filled, (self, commit)
        governing = self.present
        self.commit = commit
        if log.changes:
            self.adopt_configurations(log.slice(slot, slot)[0] for slot in sorted(log.changes) if before < slot <= commit)
        if self.present is not governing:
            self.save_due = True

    def adopt_configurations(self, entries: Iterable[Entry]) -> None:
        """Adopts configurations that have been chosen, or that this node proposes as the leader."""
        for entry in entries:
            if entry.index > self.configurations[-1].index:
                self.configurations.append(Configuration.decode(original(entry).data, entry.index))

    def drop_proposed_configurations(self) -> None:
        """Drops the unchosen configurations after this node has stepped down, because they may never be chosen."""
        while self.configurations[-1].index > self.commit and len(self.configurations) > 1:
            self.configurations.pop()

    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        self.out.notes.append(Note(kind, {"ballot": self.ballot, **fields}))
