"""Decides when a node may prepare a ballot, and when it may promise one to another node.

Paxos lets any node prepare at any time, which on its own leads to a livelock of duelling proposers. To prevent that, a node holds a
pre-vote before it prepares (Raft thesis 9.6), a node that hears from a leader refuses other proposers (4.2.3), and a preempted node retries
with randomized exponential backoff. The timers are in protocols/shared/election_timer.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.messages import Ask, AskReply
from quorate.protocols.multipaxos.roles import PreCandidate
from quorate.protocols.multipaxos.state import PaxosState
from quorate.protocols.shared.election_timer import ElectionTimer
from quorate.protocols.shared.quorum import granted_count, majority

# The random delay doubles at most this many times.
BACKOFF_DOUBLINGS_MAX = 5


class Elections(ElectionTimer):
    """Requests and grants the pre-votes of one node."""

    def __init__(self, state: PaxosState, acceptor: Acceptor) -> None:
        self.preemptions = 0
        """The number of consecutive preemptions since this node last heard from a leader."""
        options = state.options
        super().__init__(state, state.rules, options.quick_tries, options.backoff_ticks_max, starts_quickly=options.starts_quickly)
        self.state: PaxosState = state
        self.acceptor = acceptor
        self.reported_at: int | None = None
        """The timer tick at which this node last sent or received part of a long phase 1 report."""

    def back_off(self) -> None:
        """Delays this node's next attempt, so that the owner of a higher ballot has time to win. Competing proposers must not retry in
        lockstep.
        """
        self.preemptions = min(self.preemptions + 1, BACKOFF_DOUBLINGS_MAX)
        self.restart_timer_quickly()

    def quick_delay(self) -> int:
        options = self.state.options
        return self.state.rng.randint(options.backoff_ticks_min, options.backoff_ticks_max << self.preemptions)

    def leader_found(self) -> None:
        self.preemptions = 0

    def on_report_progress(self) -> None:
        """Records progress in a phase 1 whose reports are sent in several parts."""
        self.reported_at = self.state.timer

    def is_reporting(self) -> bool:
        """Returns True if a phase 1 report is being transferred in several parts.

        Competing proposers should wait during that time. They would have to request the report from the start, and would be preempted in
        turn before it was complete.
        """
        return self.reported_at is not None and self.state.timer - self.reported_at < self.state.options.election_ticks // 2

    def ignores(self, *, hand_over: bool) -> bool:
        """Returns True if this node currently ignores higher ballots. It never ignores a ballot that results from a leadership transfer."""
        return not hand_over and (self.is_sticky() or self.promises.is_binding)

    # Pre-vote

    def may_prepare(self, *, hand_over: bool = False) -> bool:
        """Returns True if this node is an acceptor of the next slot and is not waiting for a leader's lease to expire."""
        state = self.state
        ours = state.decides(state.present) and state.present.has_voter(state.node, state.options.storage)
        return ours and (hand_over or not self.promises.is_binding)

    def ask(self, me: PreCandidate) -> bool:
        """Sends a pre-vote request to all other acceptors. Returns True if this node's own vote is already a majority."""
        state = self.state
        message = Ask(state.ballot, state.commit)
        for name in sorted(state.present.voters - {state.node}):
            state.send(name, message)
        me.votes[state.node] = 1
        return self.has_won(me)

    def has_won(self, me: PreCandidate) -> bool:
        voters = self.state.present.voters
        return granted_count(me.votes, voters) >= majority(len(voters))

    def has_lost(self, refusals: set[NodeId]) -> bool:
        """Returns True if a majority has refused the pre-vote, so this node need not wait for the remaining replies."""
        voters = self.state.present.voters
        return len(refusals & voters) >= majority(len(voters))

    def on_ask(self, sender: NodeId, message: Ask) -> bool:
        """Answers a pre-vote as it would answer a `Prepare`, but changes no state. Returns True if this node should yield to the sender."""
        state = self.state
        free = not self.ignores(hand_over=False) and not self.is_reporting()
        able = state.rules.can_report(message.commit + 1, state.log.base)
        granted = free and able
        if free and not able:
            self.acceptor.send_snapshot(sender)
        reply = AskReply(state.ballot, message.asked, granted)
        state.send_after_promise(sender, reply)
        return granted and self._yields_to(sender, message)

    def _yields_to(self, sender: NodeId, message: Ask) -> bool:
        """Returns True if this pre-candidate should yield to another one, so that the two do not compete.

        The lower-ranked node yields. It never yields twice in a row, because the other node might be unable to receive messages and would
        then never win.
        """
        state = self.state
        if not isinstance(state.role, PreCandidate) or self.yielded:
            return False
        return (message.commit, sender) > (state.commit, state.node)
