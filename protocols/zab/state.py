"""The state that the components of a ZAB node share: identity, persistent state, clocks and pending effects.

The accepted epoch, the current epoch and the history are persistent, and are durable before any response depends on them. Everything else
is rebuilt after a restart, and the commit index starts at the snapshot. An entry's term is the epoch of its zxid. Its index is the counter,
which is never reset in this implementation.
"""

from random import Random

from quorate.protocols.core import COUNTER_BITS, Configuration, Entry, Message, NodeId, Note, Snapshot
from quorate.protocols.shared.leadership import ElectedState
from quorate.protocols.shared.state import LogState, may_have_restarted
from quorate.protocols.zab.messages import Epochs, FollowerInfo
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.roles import BROADCAST, Ballot, Follower, Leader, Looking, Role
from quorate.protocols.zab.rules import Rules


class ZabState(LogState[Leader], ElectedState[Leader]):
    """The state of one node. All components may read it, but only the engine changes the role."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: ZabOptions,
        rules: Rules,
        rng: Random,
        incarnation: int,
        promise: Epochs | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        super().__init__(node, members, rules.log_type, snapshot, entries)
        self.options: ZabOptions = options
        self.rules: Rules = rules
        self.rng = rng
        self.incarnation = incarnation
        self.restarted = may_have_restarted(members, promise, snapshot, entries)
        self.accepted = promise.accepted if promise else 0
        self.current = promise.current if promise else 0
        self.accepted_from: NodeId = ""
        """The leader from which this node accepted its latest epoch. This is not persisted."""
        self.role: Role = Looking(Ballot())
        self.election_round = 0
        self.links_opened = 0
        self.last_links: dict[NodeId, int] = {}
        """The highest link number that each peer has used since this node started. A connection request with a lower number is a late
        duplicate.
        """
        self.early_followers: dict[NodeId, tuple[int, FollowerInfo]] = {}
        """The nodes that started following this node before it became the leader. Each maps to its `FollowerInfo` message and the tick at
        which that message arrived.
        """

    def __repr__(self) -> str:
        role = type(self.role).__name__
        phase = "" if isinstance(self.role, Looking) else f" {self.role.phase}"
        epochs = f"accepted={self.accepted} current={self.current}"
        return f"<{role} {self.node}{phase} {epochs} commit={self.commit}/{self.log.last} durable={self.log.durable}>"

    def own_term(self) -> int:
        """Returns the accepted epoch, which never decreases. A leader uses this epoch for its proposals."""
        return self.accepted

    @property
    def leader(self) -> NodeId | None:
        """The name of the leader, or None until this node has reached the broadcast phase."""
        match self.role:
            case Leader(phase=phase) if phase == BROADCAST:
                return self.node
            case Follower(leader=leader, phase=phase) if phase == BROADCAST:
                return leader
        return None

    @property
    def serving(self) -> Leader | None:
        """This node's role if it is the leader of an established epoch, otherwise None."""
        role = self.role
        return role if isinstance(role, Leader) and role.phase == BROADCAST else None

    @property
    def configuration(self) -> Configuration:
        return self.rules.governing(self.configurations, self.commit)

    @property
    def zxid(self) -> tuple[int, int]:
        """The last position in the local history, as (epoch, counter)."""
        return self.log.last_term, self.log.last

    def new_link(self) -> int:
        """Returns a link number that this node has never used, in this or any earlier incarnation."""
        self.links_opened += 1
        return (self.incarnation << COUNTER_BITS) | self.links_opened

    def set_accepted(self, epoch: int, leader: NodeId) -> None:
        assert epoch >= self.accepted, (self, epoch)
        self.accepted, self.accepted_from = epoch, leader
        self.unsaved = True

    def set_current(self, epoch: int) -> None:
        assert self.current <= epoch <= self.accepted, (self, epoch)
        self.current = epoch
        self.unsaved = True

    def promise(self) -> Message:
        return Epochs(self.rules.accepted_to_persist(self.accepted, self.current), self.rules.current_to_persist(self.current))

    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        self.out.notes.append(Note(kind, {"epoch": self.accepted, **fields}))
