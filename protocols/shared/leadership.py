"""What every elected leader holds, whatever its engine calls it, and the state of a node that may be elected.

A round is a numbered message to everybody. That a quorum answered one proves that this node still led when it was *sent*: for the reads
that came before it, and for the lease, which counts from there. Ongaro's thesis 6.4.
"""

from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from quorate.protocols.core import NodeId
from quorate.protocols.shared.options import LeaseOptions
from quorate.protocols.shared.progress import HeardPeer, KnownPeer
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.rules import LeaseRules
from quorate.protocols.shared.state import LeaderRole, NodeState


@dataclass(slots=True)
class Leadership(LeaderRole):
    """The base of each engine's leader."""

    heartbeat_at: int
    """When the next periodic round is due, in elapsed ticks."""
    round: int = 0
    """The last round sent."""
    rounds_sent: deque[tuple[int, int]] = field(default_factory=deque)
    """(round, tick at which it was sent), not yet confirmed by a quorum."""
    confirmed_round: int = 0
    round_counting_due: bool = False
    lease_from: int | None = None
    """The tick at which the last confirmed round was sent; None while there is no lease."""
    lease_forfeited: bool = False
    """A hand-over was sent: it needs no lease to run out, so this leadership has none any more."""
    commit_told_at: int = -1
    """The tick at which a message was last sent for the commit index alone."""

    def open_round(self, round_: int, now: int, every: int) -> None:
        """A round is sent now, and the next is due `every` ticks later. One that was begun may be sent again."""
        if round_ > self.round:
            self.round = round_
            self.rounds_sent.append((round_, now))
        self.heartbeat_at = now + every
        self.round_counting_due = True

    def hear(self, peer: HeardPeer, round_: int, timer: int) -> None:
        """A message under our leadership came from the peer, which names the highest round that it heard of."""
        peer.heard = timer
        if round_ > peer.acked_round:
            peer.acked_round = min(round_, self.round)
            self.round_counting_due = True

    def count_rounds(self, voters: Set[NodeId], peers: Mapping[NodeId, KnownPeer], state: "ElectedState[Leadership]") -> None:
        """Which round a quorum of these voters has answered; the lease counts from when that one was sent."""
        self.round_counting_due = False
        if not voters:
            return
        node = state.node
        round_ = reached([self.round if name == node else peers[name].acked_round for name in voters])
        if round_ <= self.confirmed_round:
            return
        self.confirmed_round = round_
        sent = self.rounds_sent
        while sent and sent[0][0] <= round_:
            self.lease_from = state.rules.lease_start(sent.popleft()[1], state.now)

    def has_lease(self, voters: Set[NodeId], state: "ElectedState[Leadership]") -> bool:
        """Whether no quorum of these voters can let another lead yet, while clocks keep their bound."""
        if self.lease_forfeited or not state.rules.may_read(state.commit, self.first_index):
            return False
        if voters == {state.node}:
            return True
        return self.lease_from is not None and state.rules.lease_holds(state.now, self.lease_from, state.options.lease_ticks)


Elected = TypeVar("Elected", bound=Leadership, covariant=True)
"""An engine's leader, where nodes elect it."""


class ElectedState(NodeState[Elected]):
    """Of any engine whose nodes find a leader by themselves."""

    options: LeaseOptions
    rules: LeaseRules
    rng: Random
    incarnation: int
    restarted: bool
    """It may have promised what it does not remember."""
