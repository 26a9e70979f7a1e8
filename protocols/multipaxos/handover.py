"""Leadership transfer between ballots: bring the target up to date, drop the lease, send `TakeOver`."""

from quorate.protocols.core import Configuration, NodeId
from quorate.protocols.multipaxos.messages import TakeOver
from quorate.protocols.multipaxos.roles import Leader
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.handover import LeadershipTransfer


class Handover(LeadershipTransfer):
    """Carries out a leadership transfer in Multi-Paxos."""

    def __init__(self, state: PaxosState) -> None:
        super().__init__(state)
        self.state: PaxosState = state

    def configuration(self) -> Configuration:
        return self.state.present

    def advance(self, me: Leader) -> None:
        """Sends `TakeOver` once the target has voted in all open slots and no proposal is waiting.

        The message is repeated once per heartbeat interval.
        """
        running, state = self.running, self.state
        if running is None or me.waiting:
            return
        peer = me.peers.get(running.to)
        if peer is None or peer.match < me.opened:
            return
        if running.notified is None or state.timer - running.notified >= state.options.heartbeat_ticks:
            running.notified = state.timer
            self.dismiss(me, running.to)

    def dismiss(self, me: Leader, to: NodeId) -> None:
        """Tells the successor (`to`) to prepare a ballot immediately. The successor does not wait for the lease to expire, so the leader
        drops its lease.
        """
        if self.state.rules.drops_lease_before_hand_over():
            me.lease_forfeited = True
        self.state.send(to, TakeOver(self.state.ballot))
