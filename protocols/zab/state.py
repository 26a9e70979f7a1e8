"""What the parts of a ZAB node share: identity, persistent state, clocks, and the effects being gathered.

Persistent (durable before it is answered): accepted epoch, current epoch, history. All else is rebuilt after a restart; the commit
index starts at the snapshot. An entry's term is the epoch of its zxid, its index the counter, which here never starts anew.
"""

from random import Random

from quorate.protocols.core import COUNTER_BITS, Configuration, Entry, Message, NodeId, Note, Snapshot
from quorate.protocols.shared.leadership import ElectedState
from quorate.protocols.shared.state import LogState, lived_before
from quorate.protocols.zab.messages import Epochs, FollowerInfo
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.roles import BROADCAST, Ballot, Follower, Leader, Looking, Role
from quorate.protocols.zab.rules import Rules


class State(LogState[Leader], ElectedState[Leader]):
    """One node's state. Parts read it freely; roles change in the engine only."""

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
        self.restarted = lived_before(members, promise, snapshot, entries)
        self.accepted = promise.accepted if promise else 0
        self.current = promise.current if promise else 0
        self.accepted_from: NodeId = ""
        """Whom the accepted epoch was acknowledged to; not remembered across a restart."""
        self.role: Role = Looking(Ballot())
        self.election_round = 0
        self.links_opened = 0
        self.last_links: dict[NodeId, int] = {}
        """The highest link that each peer has opened to this incarnation: a frame that opens an older one is a late copy."""
        self.callers: dict[NodeId, tuple[int, FollowerInfo]] = {}
        """Nodes that follow this one before it leads: (timer tick, how it opened its link)."""

    def __repr__(self) -> str:
        role = type(self.role).__name__
        phase = "" if isinstance(self.role, Looking) else f" {self.role.phase}"
        epochs = f"accepted={self.accepted} current={self.current}"
        return f"<{role} {self.node}{phase} {epochs} commit={self.commit}/{self.log.last} durable={self.log.durable}>"

    def own_term(self) -> int:
        """The accepted epoch: what a leader leads, and what never falls."""
        return self.accepted

    @property
    def leader(self) -> NodeId | None:
        """Known once it serves us."""
        match self.role:
            case Leader(phase=phase) if phase == BROADCAST:
                return self.node
            case Follower(leader=leader, phase=phase) if phase == BROADCAST:
                return leader
        return None

    @property
    def serving(self) -> Leader | None:
        """Our role if we lead an established epoch."""
        role = self.role
        return role if isinstance(role, Leader) and role.phase == BROADCAST else None

    @property
    def configuration(self) -> Configuration:
        return self.rules.governing(self.configurations, self.commit)

    @property
    def zxid(self) -> tuple[int, int]:
        """The end of our history: (epoch, counter)."""
        return self.log.last_term, self.log.last

    def new_link(self) -> int:
        """A number that this node never gave to a link before, in this life or an earlier one."""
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
