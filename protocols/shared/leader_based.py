"""Base classes for cores. `NodeCore` reports the leader, and `LeaderBasedCore` handles reads, membership changes and transfers."""

from typing import Protocol

from quorate.protocols.core import Configuration, MembershipChange, NodeId, Reason, Token
from quorate.protocols.shared.handover import LeadershipTransfer
from quorate.protocols.shared.leadership import Leadership
from quorate.protocols.shared.membership import Membership
from quorate.protocols.shared.reads import Reads
from quorate.protocols.shared.state import LeaderRole, NodeState


class LeaderTimeout(Protocol):
    def leader_heard(self) -> None:
        """Restarts the time for which a follower waits for its leader."""

    def peer_reachable(self) -> None:
        """Hastens the election of a node without a leader, because a connection to a peer has been restored."""


class NodeCore:
    """The base class with the properties that the `Core` implementations of all leader-based engines share."""

    state: NodeState[LeaderRole]

    def __repr__(self) -> str:
        return repr(self.state)

    @property
    def leader(self) -> NodeId | None:
        return self.state.leader

    @property
    def configuration(self) -> Configuration:
        return self.state.configuration


class LeaderBasedCore[Role: Leadership](NodeCore):
    """A core that elects its leader. `Role` is the engine's leader role.

    Subclasses handle ticks, messages, proposals, snapshots and the end of a batch of inputs.
    """

    elections: LeaderTimeout
    reads: Reads[Role]
    membership: Membership[Role]
    handover: LeadershipTransfer

    def read(self, token: Token, *, lease: bool = False) -> None:
        self.reads.add(token, lease=lease)

    def expedite_commits(self, peer: NodeId) -> None:
        """Makes a leader announce each commit to a follower at once, for the next election timeout."""
        state = self.reads.state
        if state.serving is not None:
            state.serving.expedited_until[peer] = state.now + state.options.election_ticks

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        if self.handover.running is not None:
            self.state.refuse(token, Reason.CHANGE_IN_FLIGHT, None, f"a leadership transfer to {self.handover.running.to} is in progress")
        else:
            self.membership.reconfigure(change, token)

    def transfer(self, to: NodeId, token: Token) -> None:
        self.handover.begin(to, token)
