"""A leader's bookkeeping: it tracks the peers, the commit index, the confirmed rounds and the lease.

Each engine defines how followers obtain entries. Raft pushes them, and KRaft lets followers fetch them.
"""

from collections.abc import Callable

from quorate.protocols.core import NodeId
from quorate.protocols.shared.membership import FollowerTracker
from quorate.protocols.shared.progress import CatchUp, HeardPeer
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.voting.state import Leader, TermState


class CommitTracker[Peer: HeardPeer](FollowerTracker[Leader[Peer]]):
    """Tracks a leader's peers, commit index and lease, regardless of how entries are replicated."""

    def __init__(self, state: TermState[Peer], new_peer: Callable[[int, int, CatchUp], Peer]) -> None:
        """Creates the tracker. `new_peer` builds the initial state of a peer from the last index, the timer tick and a `CatchUp`."""
        self.state = state
        self.new_peer = new_peer

    # Peers

    def track_peers(self, me: Leader[Peer]) -> None:
        """Starts tracking every member of the current configuration. A removed member is tracked until its removal is committed."""
        state = self.state
        for name in state.configuration.names:
            if name != state.node and name not in me.peers:
                me.peers[name] = self.new_peer(state.log.last, state.timer, CatchUp(state.log.last, state.timer))

    def on_changed(self, me: Leader[Peer]) -> None:
        self.track_peers(me)
        me.counting_due = True
        # The lease was granted by a majority of the old configuration, so the new configuration must grant it again.
        me.lease_from = None

    def forget(self, me: Leader[Peer], name: NodeId) -> None:
        me.peers.pop(name, None)

    def lag_reason(self, me: Leader[Peer], name: NodeId) -> str:
        state, peer = self.state, me.peers[name]
        if peer.catch_up.done(peer.match, state.log.last, state.timer, state.options.election_ticks):
            return ""
        return f"{name} has replicated {peer.match} of {state.log.last} entries"

    # Counting

    def count_commits(self, me: Leader[Peer]) -> None:
        """Advances the commit index to the highest entry of the current term that is durable on a majority of the voters."""
        if not me.counting_due:
            return
        me.counting_due = False
        state = self.state
        voters = state.configuration.voters
        if not voters:
            return
        peers, node = me.peers, state.node
        own = state.rules.own_match(state.log)
        index = reached([own if name == node else peers[name].match for name in voters])
        if index > state.commit and state.rules.commits_by_counting(state.log.term_at(index) or 0, state.term):
            state.commit = index
            me.committed(index)

    def count_rounds(self, me: Leader[Peer]) -> None:
        me.count_rounds(self.state.configuration.voters, me.peers, self.state)

    def open_round(self, me: Leader[Peer], round_: int, every: int = 0) -> None:
        """Records that a heartbeat round is being sent to all peers. The next one is due after `every` ticks, or `heartbeat_ticks` if 0."""
        state = self.state
        every = every or state.options.heartbeat_ticks
        me.open_round(round_, state.now, every - (state.now % every if state.options.heartbeats_aligned else 0))

    def has_lease(self, me: Leader[Peer]) -> bool:
        """Returns True if the leader's lease is valid, which means that no other leader can have been elected. This assumes bounded clock
        drift.
        """
        return me.has_lease(self.state.configuration.voters, self.state)

    def has_lost_quorum(self, me: Leader[Peer]) -> bool:
        """Returns True if no majority has responded within an election timeout (check-quorum)."""
        state = self.state
        timer, peers, node = state.timer, me.peers, state.node
        voters = state.configuration.voters
        if not voters:
            return False
        heard = reached([timer if name == node else peers[name].heard for name in voters])
        return state.rules.leaves_without_quorum(timer - heard, state.options.election_ticks)
