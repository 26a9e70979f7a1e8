"""The state that all elected leaders share, and the state of a node that can be elected.

A round is a numbered heartbeat that the leader sends to all peers. A quorum of responses proves that this node was still the leader when
the round was *sent*. That confirms the reads that arrived before the round, and the lease counts from that moment (Ongaro's thesis, section
6.4).
"""

from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from random import Random

from quorate.protocols.core import NodeId
from quorate.protocols.shared.options import LeaseOptions
from quorate.protocols.shared.progress import HeardPeer, KnownPeer
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.rules import LeaseRules
from quorate.protocols.shared.state import LeaderRole, NodeState

LEASE_KEPT_ELECTIONS = 10
"""The number of election timeouts after a lease read during which a group does not count as idle, so that its lease stays valid."""


@dataclass(slots=True)
class Leadership(LeaderRole):
    """The base class of each engine's leader role."""

    heartbeat_at: int
    """The tick, on the clock `state.now`, at which the next periodic heartbeat is due."""
    round: int = 0
    """The number of the last heartbeat round sent."""
    rounds_sent: deque[tuple[int, int]] = field(default_factory=deque)
    """The heartbeat rounds that a quorum has not confirmed yet, as (round, tick at which it was sent)."""
    confirmed_round: int = 0
    round_counting_due: bool = False
    lease_from: int | None = None
    """The tick at which the last confirmed heartbeat round was sent, or None while there is no lease."""
    lease_read_at: int | None = None
    """The tick at which the last lease read arrived."""
    lease_forfeited: bool = False
    """True once the leader has told a successor to take over. The successor does not wait for the lease, so this leader must
    stop using it.
    """
    commit_sent_at: int = -1
    """The tick at which a message with only the commit index was last sent."""
    expedited_until: dict[NodeId, int] = field(default_factory=dict)
    """For each follower whose clients wait for commits, the tick until which `commit_ticks` does not apply to it."""

    def is_expedited(self, peer: NodeId, now: int) -> bool:
        return now < self.expedited_until.get(peer, 0)

    def needs_lease(self, state: ElectedState[Leadership]) -> bool:
        return self.lease_read_at is not None and state.now - self.lease_read_at < LEASE_KEPT_ELECTIONS * state.options.election_ticks

    def open_round(self, round_: int, now: int, every: int) -> None:
        """Records that a heartbeat round is being sent, and schedules the next one. `every` is the interval in ticks.

        If `round_` is the number of the current round, that round is being resent.
        """
        if round_ > self.round:
            self.round = round_
            self.rounds_sent.append((round_, now))
        self.heartbeat_at = now + every
        self.round_counting_due = True

    def record_reply(self, peer: HeardPeer, round_: int, timer: int) -> None:
        """Records a reply from a peer to this leader. `round_` is the latest heartbeat round that the peer has seen."""
        peer.heard = timer
        if round_ > peer.acked_round:
            peer.acked_round = min(round_, self.round)
            self.round_counting_due = True

    def count_rounds(self, voters: Set[NodeId], peers: Mapping[NodeId, KnownPeer], state: ElectedState[Leadership]) -> None:
        """Updates the latest heartbeat round that a quorum of these voters has acknowledged. The lease counts from when that round was
        sent.
        """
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

    def has_lease(self, voters: Set[NodeId], state: ElectedState[Leadership]) -> bool:
        """Returns True if the leader's lease is valid, which means that these voters cannot have elected another leader. This assumes
        bounded clock drift.
        """
        if self.lease_forfeited or not state.rules.may_read(state.commit, self.first_index):
            return False
        if voters == {state.node}:
            return True
        return self.lease_from is not None and state.rules.lease_holds(state.now, self.lease_from, state.options.lease_ticks)


class ElectedState[Elected: Leadership](NodeState[Elected]):
    """The node state of an engine that holds elections."""

    options: LeaseOptions
    rules: LeaseRules
    rng: Random
    incarnation: int
    restarted: bool
    """True if the node might have restarted. A restarted node does not remember the leases that it has granted."""
