"""A leader's commits: count what a majority holds and which rounds it answered, hold the lease, know its peers.

How its followers come by the log is each engine's own: Raft pushes, KRaft lets them fetch.
"""

from collections.abc import Callable
from typing import Generic

from quorate.protocols.core import NodeId
from quorate.protocols.shared.membership import Followers
from quorate.protocols.shared.progress import CatchUp
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.voting.state import Leader, Peer, TermState


class CommitTracker(Followers[Leader[Peer]], Generic[Peer]):
    """What does not depend on who moves the entries."""

    def __init__(self, state: TermState[Peer], new_peer: Callable[[int, int, CatchUp], Peer]) -> None:
        """`new_peer` makes a peer of whom nothing is known, of (last index, timer tick, catch-up)."""
        self.state = state
        self.new_peer = new_peer

    # Peers

    def meet_peers(self, me: Leader[Peer]) -> None:
        """Know every member of the configuration in force. A removed one is kept until its removal is committed."""
        state = self.state
        for name in state.configuration.names:
            if name != state.node and name not in me.peers:
                me.peers[name] = self.new_peer(state.log.last, state.timer, CatchUp(state.log.last, state.timer))

    def on_changed(self, me: Leader[Peer]) -> None:
        """Another configuration is in force."""
        self.meet_peers(me)
        me.counting_due = True
        # Majorities of the old configuration answered for the lease; the new one must do so anew.
        me.lease_from = None

    def forget(self, me: Leader[Peer], name: NodeId) -> None:
        """Another disk stands under this name."""
        me.peers.pop(name, None)

    def lacks(self, me: Leader[Peer], name: NodeId) -> str:
        """Why the learner has not caught up; empty if it has."""
        state, peer = self.state, me.peers[name]
        if peer.catch_up.done(peer.match, state.log.last, state.timer, state.options.election_ticks):
            return ""
        return f"{name} holds {peer.match} of {state.log.last} entries"

    # Counting

    def count_commits(self, me: Leader[Peer]) -> None:
        """Commit what a majority of voters holds durably, if it is of our own term."""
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

    def open_round(self, me: Leader[Peer], round_: int) -> None:
        """A round is sent to everybody."""
        state = self.state
        every = state.options.heartbeat_ticks
        me.open_round(round_, state.now, every - (state.now % every if state.options.heartbeats_aligned else 0))

    def has_lease(self, me: Leader[Peer]) -> bool:
        """Whether no other leader can have been elected yet, while clocks keep their bound."""
        return me.has_lease(self.state.configuration.voters, self.state)

    def has_lost_quorum(self, me: Leader[Peer]) -> bool:
        """Check-quorum: no majority answered within an election timeout."""
        state = self.state
        timer, peers, node = state.timer, me.peers, state.node
        voters = state.configuration.voters
        if not voters:
            return False
        heard = reached([timer if name == node else peers[name].heard for name in voters])
        return state.rules.leaves_without_quorum(timer - heard, state.options.election_ticks)
