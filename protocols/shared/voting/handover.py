"""Leadership transfer between terms: bring the target up to date, drop the lease, and send TimeoutNow (EndQuorumEpoch in KRaft)."""

from collections.abc import Callable

from quorate.protocols.core import NodeId
from quorate.protocols.shared.handover import LeadershipTransfer
from quorate.protocols.shared.progress import HeardPeer
from quorate.protocols.shared.voting.state import Leader, TermState


class Handover[Peer: HeardPeer](LeadershipTransfer):
    """Carries out a leadership transfer in Raft or KRaft."""

    def __init__(self, state: TermState[Peer], send: Callable[[NodeId], None]) -> None:
        super().__init__(state)
        self.state: TermState[Peer] = state
        self.send = send
        """Tells a voter to start an election at once."""

    def advance(self, me: Leader[Peer]) -> None:
        """Tells the target to take over once it has the whole log. The message is repeated once per heartbeat interval."""
        running, state = self.running, self.state
        if running is None:
            return
        peer = me.peers.get(running.to)
        if peer is None or peer.match < state.log.last:
            return
        if running.notified is None or state.timer - running.notified >= state.options.heartbeat_ticks:
            running.notified = state.timer
            self.dismiss(me, running.to)

    def dismiss(self, me: Leader[Peer], to: NodeId) -> None:
        """Tells the successor (`to`) to start an election immediately. The successor does not wait for the lease to expire, so the leader
        drops its lease.
        """
        if self.state.rules.drops_lease_before_hand_over():
            me.lease_forfeited = True
        self.send(to)
