"""The state that the components of a node share: identity, persistent state, clocks and pending effects.

The hard state (messages.Tenure), the log and the snapshot are persistent. The commit index is not. A replica learns it from its primary,
and a primary recomputes it.
"""

from quorate.protocols.core import NOTHING, Configuration, Entry, Message, NodeId, Note, Progress, Snapshot, Status
from quorate.protocols.logship.messages import Tenure
from quorate.protocols.logship.options import LogshipOptions
from quorate.protocols.logship.roles import PendingPrimary, Primary, Replica, Retired, Role
from quorate.protocols.logship.rules import Rules
from quorate.protocols.shared.log import ReceivedBlobs
from quorate.protocols.shared.progress import progress_of
from quorate.protocols.shared.state import LogState


class LogshipState(LogState[Primary]):
    """The state of one node. All components may read it, but only `RoleTransitions` changes the role."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: LogshipOptions,
        rules: Rules,
        tenure: Tenure | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        super().__init__(node, members, rules.log_type, snapshot, entries)
        self.options: LogshipOptions = options
        self.rules: Rules = rules
        self.blobs = ReceivedBlobs()
        """The packed entries that a replica received in the current batch of inputs, which can be written to the log without being packed
        again.
        """
        self.generation = tenure.generation if tenure else 0
        self.primary: NodeId = tenure.primary if tenure else ""
        self.heir: NodeId = tenure.heir if tenure else ""
        assert self.generation >= self.log.last_term, (self.generation, self.log.last_term)
        self.bootstrap = members
        """The initial configuration, which applies until the log contains another."""
        self.role: Role = Replica()

    def __repr__(self) -> str:
        role = type(self.role).__name__
        return f"<{role} {self.node} generation={self.generation} commit={self.commit}/{self.log.last} durable={self.log.durable}>"

    def own_term(self) -> int:
        return self.generation

    @property
    def leader(self) -> NodeId | None:
        match self.role:
            case Primary():
                return self.node
            case Replica(primary=primary):
                return primary
        return None

    @property
    def serving(self) -> Primary | None:
        return self.role if isinstance(self.role, Primary) else None

    @property
    def number(self) -> int:
        """This node's numeric member ID. It is 0 unless the configuration lists the node as a voter and records the storage ID of the
        node's current disk.
        """
        if not self.configuration.has_voter(self.node, self.options.storage):
            return 0
        member = self.configuration.get(self.node)
        return member.number if member is not None else 0

    @property
    def status(self) -> Status:
        log, role = self.log, self.role
        progress: dict[NodeId, Progress] = {}
        match role:
            case Primary():
                name = "leader"
                progress = progress_of(role.peers, log.last, self.timer, self.options.silence_ticks)
            case PendingPrimary():
                name = "candidate"
            case Retired():
                name = "retired"
            case Replica():
                name = "follower" if self.node in self.configuration.voters else "learner"
        return Status(name, self.generation, self.leader, self.commit, log.first, log.last, log.durable, self.configuration, progress)

    @property
    def configuration(self) -> Configuration:
        """The latest configuration in the log. A configuration takes effect as soon as it is appended."""
        return self.configurations[-1]

    def set_tenure(self, generation: int, primary: NodeId, heir: NodeId = "") -> None:
        assert generation >= self.generation, (self, generation)
        self.generation, self.primary, self.heir = generation, primary, heir
        self.unsaved = True

    def promise(self) -> Message:
        generation = self.rules.generation_to_persist(self.generation)
        return Tenure(generation, self.primary, self.rules.heir_to_persist(self.heir))

    # The log and its configurations

    def read_configurations(self) -> None:
        """Rebuilds the list of configurations from the snapshot and the log, because even committed entries may have been truncated."""
        snapshot = self.snapshot
        base = snapshot.index if snapshot else 0
        self.configurations = [snapshot.configuration.proposed_in(snapshot.term) if snapshot else self.bootstrap]
        self.adopt_configurations([entry for entry in self.log.entries if entry.index > base])

    def truncate(self, index: int) -> None:
        """Removes the entries above `index`, which conflict with the primary's log.

        Even committed entries are removed, so acknowledged writes can be lost. Any entry may have been acknowledged, because the commit
        index lags on a replica and is forgotten at a restart.
        """
        log, commit = self.log, self.commit
        snapshot_index = self.snapshot.index if self.snapshot else 0
        if index < snapshot_index:
            self.start_over()
            return
        self.note("errant_truncated", index=index, last=log.last, committed=commit)
        self.blobs.clear()
        if index < log.written:
            self.out.truncate = index if self.out.truncate is None else min(self.out.truncate, index)
        log.truncate(index)
        self.read_configurations()
        if commit > index:
            self._roll_back(self.snapshot)

    def start_over(self) -> None:
        """Discards the log, the snapshot and the state. This is needed when the snapshot includes entries that the primary does
        not have.
        """
        self.note("started_over", base=self.log.base, last=self.log.last, committed=self.commit)
        self._reset(0, 0, None)
        self.out.truncate = 0
        self._roll_back(None)

    def install(self, snapshot: Snapshot) -> None:
        """Replaces the log and the state with the primary's snapshot, even if the local commit index is beyond the snapshot."""
        errant = self.commit >= snapshot.index
        self.note("snapshot_installed", index=snapshot.index, committed=self.commit)
        if self.log.written > snapshot.index:
            self.out.truncate = snapshot.index if self.out.truncate is None else min(self.out.truncate, snapshot.index)
        self._reset(snapshot.index, snapshot.term, snapshot)
        if errant:
            self._roll_back(snapshot)
        else:
            self.out.snapshot = snapshot
            self.commit = self.delivered = snapshot.index

    def _reset(self, index: int, term: int, snapshot: Snapshot | None) -> None:
        self.blobs.clear()
        self.log.reset(index, term)
        self.snapshot = snapshot
        self.read_configurations()

    def _roll_back(self, to: Snapshot | None) -> None:
        """Rolls back a state machine that has applied discarded entries. The machine is restored from the given snapshot, and then
        reapplies the later entries.
        """
        self.out.rollback = True
        self.out.snapshot = NOTHING if to is None else to
        self.commit = self.delivered = 0 if to is None else to.index

    # Effects

    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        self.out.notes.append(Note(kind, {"generation": self.generation, **fields}))
