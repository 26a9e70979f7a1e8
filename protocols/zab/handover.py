"""Leadership transfer between epochs: bring the target up to date, drop the lease, hand over, and follow the target.

The transfer has two steps, so that a dead target causes no outage. At first only the target is notified. Once the target announces that it
is leading, the old leader tells all other followers to follow the target, and then follows the target itself. There is no election, but
discovery checks the new leader as usual.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.shared.handover import LeadershipTransfer
from quorate.protocols.zab.following import opened_by
from quorate.protocols.zab.messages import HandOver
from quorate.protocols.zab.roles import Leader
from quorate.protocols.zab.state import ZabState


class Handover(LeadershipTransfer):
    """Carries out a leadership transfer in ZAB."""

    def __init__(self, state: ZabState) -> None:
        super().__init__(state)
        self.state: ZabState = state

    def advance(self, me: Leader) -> None:
        """Tells the target to take over once it has the whole log. The message is sent once per connection, because the channel retransmits
        it.
        """
        running = self.running
        if running is None:
            return
        peer = me.peers.get(running.to)
        if peer is None or peer.channel is None or peer.channel.link == running.notified:
            return
        if peer.sent_up_to_date and peer.match >= self.state.log.last:
            running.notified = peer.channel.link
            self.dismiss(me, running.to, running.to)

    def dismiss(self, me: Leader, name: NodeId, to: NodeId) -> None:
        """Tells one node (`name`) to follow the new leader (`to`). The new leader does not wait for the lease to expire, so this leader
        drops its lease.
        """
        state, target, peer = self.state, me.peers.get(to), me.peers[name]
        if peer.channel is None or target is None or target.channel is None:
            return
        if state.rules.drops_lease_before_hand_over():
            me.lease_forfeited = True
        state.send(name, peer.channel.frame(state.timer, 0, False, HandOver, to, opened_by(target.channel.link)))

    def release(self, me: Leader, to: NodeId) -> None:
        """Tells all other followers to follow the new leader (`to`)."""
        for name in me.peers:
            if name != to:
                self.dismiss(me, name, to)
