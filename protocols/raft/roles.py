"""The follower role and the node state of Raft. The other roles are in protocols/shared/voting."""

from dataclasses import dataclass

from quorate.protocols.raft.options import RaftOptions
from quorate.protocols.raft.rules import Rules
from quorate.protocols.shared.progress import Peer
from quorate.protocols.shared.voting import state
from quorate.protocols.shared.voting.state import Leader, TermState


@dataclass(slots=True)
class Follower(state.Follower):
    ack: int | None = None
    """The index that the next `Appended` message will acknowledge. One message covers all appends in a batch of inputs."""
    ack_round: int = 0


class RaftState(TermState[Peer]):
    options: RaftOptions
    rules: Rules

    @property
    def following(self) -> Follower | None:
        role = self.role
        return role if isinstance(role, Follower) else None


RaftLeader = Leader[Peer]
