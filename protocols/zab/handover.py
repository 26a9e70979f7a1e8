"""Leadership transfer between epochs: bring the target up to date, drop the lease, hand over, and follow.

Two steps, so that a dead target costs nothing: the target alone is told first; when it says that it leads, everybody else is released to
it and this node follows too. No election: whoever leads is checked in discovery like any other.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.shared.handover import LeadershipTransfer
from quorate.protocols.zab.following import opened_by
from quorate.protocols.zab.messages import HandOver
from quorate.protocols.zab.roles import Leader
from quorate.protocols.zab.state import State


class Handover(LeadershipTransfer):
    """How the target comes to lead."""

    def __init__(self, state: State) -> None:
        super().__init__(state)
        self.state: State = state

    def advance(self, me: Leader) -> None:
        """Once a turn: tell the target when it holds the whole log, once on each link; the channel repeats it."""
        running = self.running
        if running is None:
            return
        peer = me.peers.get(running.to)
        if peer is None or peer.channel is None or peer.channel.link == running.told:
            return
        if peer.told_up_to_date and peer.match >= self.state.log.last:
            running.told = peer.channel.link
            self.dismiss(me, running.to, running.to)

    def dismiss(self, me: Leader, name: NodeId, to: NodeId) -> None:
        """Release `name` to follow `to`, which no promise to our lease will delay: so there is no lease any more."""
        state, target, peer = self.state, me.peers.get(to), me.peers[name]
        if peer.channel is None or target is None or target.channel is None:
            return
        if state.rules.drops_lease_before_hand_over():
            me.lease_forfeited = True
        state.send(name, peer.channel.frame(state.timer, 0, False, HandOver, to, opened_by(target.channel.link)))

    def release(self, me: Leader, to: NodeId) -> None:
        """Everybody else may go over to `to`."""
        for name in me.peers:
            if name != to:
                self.dismiss(me, name, to)
