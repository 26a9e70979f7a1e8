"""Textbook Raft, which uses AppendEntries for everything (Ongaro & Ousterhout 2014, figure 2). It is a baseline for Quorate's Raft.

It differs from Quorate's Raft in three ways:

- A heartbeat is an empty append, which a follower acknowledges like any other append, after its pending disk writes.
- The commit index is sent with the next append.
- A leader whose append is rejected backs up by one entry.
"""

from dataclasses import replace

from quorate.protocols.core import Effects, Message, NodeId, Send
from quorate.protocols.core.interface import core_factory
from quorate.protocols.raft import HardState, Raft, RaftOptions
from quorate.protocols.raft.messages import Append, Commit, Heartbeat, Rejected
from quorate.protocols.raft.roles import RaftLeader
from quorate.protocols.shared.voting.state import Leader
from quorate.testkit.engine_simulator.engines.raft_view import RAFT


class TextbookRaft(Raft):
    """A Raft core that sends Append instead of Heartbeat and never sends Commit."""

    def receive(self, sender: NodeId, message: Message) -> None:
        if isinstance(message, Rejected):
            message = replace(message, conflict_term=0, conflict_index=message.previous_index)
        super().receive(sender, message)

    def take(self) -> Effects | None:
        effects, role = super().take(), self.state.role
        if effects is not None and isinstance(role, Leader):
            appended = {send.to for send in effects.sends if isinstance(send.message, Append)}
            beats = [send.to for send in effects.sends if isinstance(send.message, Heartbeat) and send.to not in appended]
            effects.sends = [send for send in effects.sends if not isinstance(send.message, Heartbeat | Commit)]
            effects.sends += [Send(name, self._beat(role, name)) for name in beats]
        return effects

    def _beat(self, me: RaftLeader, name: NodeId) -> Append:
        """Returns an empty append that follows everything already sent to the follower."""
        state, previous = self.state, me.peers[name].next - 1
        return Append(state.term, previous, state.log.term_at(previous) or 0, state.commit, me.round, b"")


TEXTBOOK_RAFT = replace(RAFT, name="textbook-raft", factory=core_factory(TextbookRaft, RaftOptions, HardState))
