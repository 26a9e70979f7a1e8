"""When a node may prepare a ballot, and to whom it promises one.

Paxos lets anybody prepare at any time; that alone is a livelock of duelling proposers. So: a node asks before it prepares (thesis 9.6),
who hears a leader refuses (4.2.3), and who was preempted waits for a random time that doubles. The timers are those of
protocols/shared/election_timer.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.multipaxos.acceptor import Acceptor
from quorate.protocols.multipaxos.messages import Ask, AskReply
from quorate.protocols.multipaxos.roles import Asking
from quorate.protocols.multipaxos.state import State
from quorate.protocols.shared.election_timer import ElectionTimer
from quorate.protocols.shared.quorum import granted_count, majority

# The random delay doubles up to this many times.
BACKOFF_DOUBLINGS_MAX = 5


class Elections(ElectionTimer):
    """Questions of one node, and when it asks them."""

    def __init__(self, state: State, acceptor: Acceptor) -> None:
        self.preemptions = 0
        """In a row, since a leader was heard."""
        options = state.options
        super().__init__(state, state.rules, options.quick_tries, options.backoff_ticks_max, starts_quickly=options.starts_quickly)
        self.state: State = state
        self.acceptor = acceptor
        self.reported_at: int | None = None
        """Timer tick at which a further part of a long report came or went."""

    def back_off(self) -> None:
        """Another has prepared a higher ballot: leave it time to win. Duelling proposers must not go on at one pace."""
        self.preemptions = min(self.preemptions + 1, BACKOFF_DOUBLINGS_MAX)
        self.restart_timer_quickly()

    def quick_delay(self) -> int:
        options = self.state.options
        return self.state.rng.randint(options.backoff_ticks_min, options.backoff_ticks_max << self.preemptions)

    def leader_found(self) -> None:
        self.preemptions = 0

    def report_moved(self) -> None:
        """A ballot is being prepared whose reports come in parts."""
        self.reported_at = self.state.timer

    def is_reporting(self) -> bool:
        """Whether a long report is under way: whoever else prepared now would have to begin it anew, and be overtaken in turn."""
        return self.reported_at is not None and self.state.timer - self.reported_at < self.state.options.election_ticks // 2

    def ignores(self, *, hand_over: bool) -> bool:
        """Whether a higher ballot is not even looked at; unless the leader itself caused it."""
        return not hand_over and (self.is_sticky() or self.promises.bind)

    # Asking

    def may_prepare(self, *, hand_over: bool = False) -> bool:
        """Whether this node could lead: an acceptor of the next slot, bound to no lease."""
        state = self.state
        ours = state.decides(state.present) and state.present.has_voter(state.node, state.options.storage)
        return ours and (hand_over or not self.promises.bind)

    def ask(self, me: Asking) -> bool:
        """Ask all other acceptors. Whether nobody else need be asked."""
        state = self.state
        message = Ask(state.ballot, state.commit)
        for name in sorted(state.present.voters - {state.node}):
            state.send(name, message)
        me.votes[state.node] = 1
        return self.has_won(me)

    def has_won(self, me: Asking) -> bool:
        voters = self.state.present.voters
        return granted_count(me.votes, voters) >= majority(len(voters))

    def has_lost(self, refusals: set[NodeId]) -> bool:
        """A majority refused: waiting longer is of no use."""
        voters = self.state.present.voters
        return len(refusals & voters) >= majority(len(voters))

    def on_ask(self, sender: NodeId, message: Ask) -> bool:
        """Answer as one would a Prepare, without changing anything. Whether to yield to the sender."""
        state = self.state
        free = not self.ignores(hand_over=False) and not self.is_reporting()
        able = state.rules.can_report(message.commit + 1, state.log.base)
        granted = free and able
        if free and not able:
            self.acceptor.help(sender)
        reply = AskReply(state.ballot, message.asked, granted)
        if state.promise_durable:
            state.send(sender, reply)
        else:
            state.send_after_sync(sender, reply)
        return granted and self._yields_to(sender, message)

    def _yields_to(self, sender: NodeId, message: Ask) -> bool:
        """Two who ask at once would duel: the lesser stands back, but never twice in a row, since the other may be one that
        can speak but not hear."""
        state = self.state
        if not isinstance(state.role, Asking) or self.yielded:
            return False
        return (message.commit, sender) > (state.commit, state.node)
