"""What a core does alike wherever nodes find a leader by themselves: tell who leads, and take requests but for proposals."""

from typing import Generic

from quorate.protocols.core import Configuration, MembershipChange, NodeId, Reason, Token
from quorate.protocols.shared.handover import LeadershipTransfer
from quorate.protocols.shared.membership import Membership
from quorate.protocols.shared.reads import Reads, Role
from quorate.protocols.shared.state import LeaderRole, NodeState


class NodeCore:
    """What any core says of itself."""

    state: NodeState[LeaderRole]

    def __repr__(self) -> str:
        return repr(self.state)

    @property
    def leader(self) -> NodeId | None:
        return self.state.leader

    @property
    def configuration(self) -> Configuration:
        return self.state.configuration


class LeaderBasedCore(NodeCore, Generic[Role]):
    """`Role` is the engine's leader. The engine's own part of the interface: time, messages, proposals, snapshots, and the turn."""

    reads: Reads[Role]
    membership: Membership[Role]
    handover: LeadershipTransfer

    def read(self, token: Token, *, lease: bool = False) -> None:
        self.reads.add(token, lease=lease)

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        if self.handover.running is not None:
            self.state.refuse(token, Reason.CHANGE_IN_FLIGHT, None, f"handing over to {self.handover.running.to}")
        else:
            self.membership.reconfigure(change, token)

    def transfer(self, to: NodeId, token: Token) -> None:
        self.handover.begin(to, token)
