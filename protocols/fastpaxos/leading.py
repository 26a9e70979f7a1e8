"""The changes that fast rounds make to a leader's heartbeats and reads. The `Any` message is repeated with each heartbeat.

In a fast round, other nodes can learn a chosen value before the leader does, so the leader's lease cannot be used for reads. A read
waits not only for the leader's commit index, but for every slot in which any acceptor of the confirming quorum had voted.
"""

from quorate.protocols.core import FAST, Entry, Message
from quorate.protocols.fastpaxos.coordinator import Coordinator
from quorate.protocols.fastpaxos.messages import FastHeartbeatReply
from quorate.protocols.fastpaxos.state import FastState
from quorate.protocols.fastpaxos.voting import FastVoting
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.leading import PaxosLeaderHandler
from quorate.protocols.multipaxos.messages import Accept, Heartbeat
from quorate.protocols.multipaxos.proposing import Proposals
from quorate.protocols.multipaxos.roles import Follower, Leader
from quorate.protocols.shared.reads import Reads


class FastAcceptor(Acceptor):
    """An acceptor for classic rounds that also keeps this node's fast-round state up to date."""

    voting: FastVoting

    def on_accept(self, me: Follower, message: Accept) -> None:
        super().on_accept(me, message)
        # Only `FastHeartbeatReply` may confirm a heartbeat round, because the leader also needs the highest slot with a fast vote.
        me.round = 0
        last = max([me.upto, *(last for _, last in me.beyond)])
        self.voting.accepted(last)
        self.voting.note_proposed(last)

    def heartbeat_reply(self, me: Follower, message: Heartbeat) -> Message:
        self.voting.repeat_votes()
        return FastHeartbeatReply(self.state.ballot, message.round, me.upto, self.state.known_durable, *self.voting.tail)


class FastLeaderHandler(PaxosLeaderHandler):
    """Tracks a leader's peers, and sends them proposed values and the announcements of fast rounds."""

    coordinator: Coordinator

    def __init__(self, state: FastState, proposals: Proposals) -> None:
        super().__init__(state, proposals)
        self.fast_state = state

    def has_lease(self, me: Leader) -> bool:
        coordinator = self.coordinator
        if (coordinator.open or coordinator.closing is not None) and not self.fast_state.fast_rules.lease_holds_in_fast_rounds():
            return False
        return super().has_lease(me)

    def start_round(self, me: Leader, round_: int) -> None:
        super().start_round(me, round_)
        state, coordinator = self.state, self.coordinator
        if state.now >= coordinator.announced_at + state.options.heartbeat_ticks:
            coordinator.broadcast_round(me)
            coordinator.voting.repeat_votes()

    def replicate(self, me: Leader, batch: list[Entry], packed: bytes) -> None:
        coordinator = self.coordinator
        if any(peer.commit_sent < coordinator.recovered for peer in me.peers.values()):
            # After a collision, the proposer cannot tell from the votes that its value was chosen, so it is waiting for the commit index.
            me.commit_sent_at = min(me.commit_sent_at, self.state.now - self.state.options.commit_ticks)
        whole = not batch or (batch[-1].index - batch[0].index + 1 == len(batch) and not any(entry.kind & FAST for entry in batch))
        if whole:
            super().replicate(me, batch, packed)
        else:
            super().replicate(me, [], b"")


class FastReads(Reads[Leader]):
    """The pending reads of one node. In Fast Paxos, a read also waits for every slot that a fast round might have decided."""

    coordinator: Coordinator

    def serve(self, me: Leader) -> None:
        # A confirmed read may still be waiting for slots to be chosen.
        me.round_counting_due |= bool(self.rounds)
        super().serve(me)

    def _confirm(self, me: Leader) -> None:
        self.heartbeats.count_rounds(me)
        while self.rounds and self.rounds[0].round <= me.confirmed_round:
            waiting = self.rounds[0]
            if not waiting.confirmed:
                waiting.confirmed = True
                waiting.index = max(waiting.index, self.coordinator.read_floor(me))
            if waiting.index > self.state.commit:
                break
            self._complete(self.rounds.popleft())
