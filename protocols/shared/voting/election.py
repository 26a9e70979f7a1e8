"""Elections: when a node may try, and whom it votes for.

Votes: first come, first served, one per term, to logs at least as up to date (thesis 3.4, 3.6.1). Pre-vote, stickiness and
check-quorum keep a node that lost the leader alone from deposing it (4.2.3, 6.2, 9.6). The timers are those of
protocols/shared/election_timer.
Priorities follow JRaft: who ranks lower stands back, less with each timeout.
"""

from typing import Generic

from quorate.protocols.core import NodeId
from quorate.protocols.shared.election_timer import ElectionTimer
from quorate.protocols.shared.quorum import majority
from quorate.protocols.shared.voting.ballots import PreVote, PreVoteReply, Vote, VoteReply
from quorate.protocols.shared.voting.options import NEVER_ELECTED
from quorate.protocols.shared.voting.state import Candidate, Peer, PreCandidate, TermState

# JRaft lets the target fall by at least this much, or by a fifth of it.
PRIORITY_STEP_MIN = 10
PRIORITY_STEP_PART = 5


class Elections(ElectionTimer, Generic[Peer]):
    """Votes of one node, and when it asks for them."""

    def __init__(self, state: TermState[Peer]) -> None:
        self.target_priority = state.options.target_priority
        options = state.options
        super().__init__(state, state.rules, options.failover_tries, options.failover_ticks_max, starts_quickly=options.starts_quickly)
        self.state: TermState[Peer] = state

    def quick_delay(self) -> int:
        options = self.state.options
        return self.state.rng.randint(options.failover_ticks_min, options.failover_ticks_max)

    def leader_found(self) -> None:
        self.target_priority = self.state.options.target_priority

    def ignores(self, vote: Vote) -> bool:
        """A vote request that is not even looked at, its term neither; unless the leader itself caused it."""
        return not vote.hand_over and (self.is_sticky() or self.promises.bind)

    # Trying

    def may_campaign(self, *, hand_over: bool = False) -> bool:
        """Whether this node could lead: a voter of the configuration in force, not excluded, bound to no lease.

        The configuration in force is always the log's latest, so there is no unapplied one to campaign with.
        """
        state = self.state
        latest = state.configuration
        # A voter that its latest configuration leaves out may be the only one to hold it: until that commits, it must
        # be able to lead, not counting itself (4.2.2). Changes are alone, so the one before the latest is committed,
        # whether this node knows it or not: after a restart it knows no commit index, and a joiner's first is empty.
        node, disk = state.node, state.options.storage
        voter = latest.has_voter(node, disk) or (latest.index > state.commit and state.configurations[-2].has_voter(node, disk))
        if not voter or state.options.priority == NEVER_ELECTED:
            return False
        return hand_over or not self.promises.bind

    def outranks(self) -> bool:
        """JRaft: whether this node's priority reaches the target, which falls with each timeout, never below 1."""
        options = self.state.options
        if options.priority < NEVER_ELECTED or options.priority >= self.target_priority:
            return True
        step = max(PRIORITY_STEP_MIN, self.target_priority // PRIORITY_STEP_PART)
        self.target_priority = max(1, self.target_priority - step)
        return False

    def position(self) -> tuple[int, int]:
        """(last term, last index): what logs are compared by."""
        return self.state.log.last_term, self.state.log.last

    def ask_pre_votes(self, me: PreCandidate) -> bool:
        """Ask all other voters. Whether nobody else need be asked."""
        state = self.state
        last_term, last_index = self.position()
        message = PreVote(state.term, last_index, last_term, state.options.priority)
        for name in sorted(state.configuration.voters - {state.node}):
            state.send(name, message)
        me.votes[state.node] = 1
        return self.has_won(me)

    def ask_votes(self, me: Candidate) -> None:
        """Ask all other voters, once term, vote and log are durable: a request that outlived them would win votes, for what
        this node lost in a crash, in a term that it would then enter a second time."""
        state = self.state
        last_term, last_index = self.position()
        message = Vote(state.term, last_index, last_term, me.hand_over)
        for name in sorted(state.configuration.voters - {state.node}):
            if state.rules.asks_after_sync():
                state.send_after_sync(name, message)
            else:
                state.send(name, message)

    def has_won(self, me: PreCandidate | Candidate) -> bool:
        configuration = self.state.configuration
        return self.state.rules.count_votes(me.votes, configuration) >= majority(len(configuration.voters))

    def has_lost(self, me: PreCandidate | Candidate) -> bool:
        """A majority refused: waiting longer is of no use."""
        voters = self.state.configuration.voters
        return len(me.refusals & voters) >= majority(len(voters))

    def count(self, me: PreCandidate | Candidate, sender: NodeId, *, granted: bool) -> None:
        """Note one answer."""
        if granted:
            me.votes[sender] = me.votes.get(sender, 0) + 1
        else:
            me.refusals.add(sender)

    # Answering

    def on_pre_vote(self, sender: NodeId, message: PreVote) -> bool:
        """Answer as one would a vote in term + 1, without changing anything. Whether to yield to the sender."""
        state = self.state
        granted = (
            message.term >= state.term
            and state.rules.is_up_to_date((message.last_term, message.last_index), self.position())
            and not self.is_sticky()
            and not self.promises.bind
        )
        reply = PreVoteReply(state.term, message.term, granted)
        if state.promise_durable:
            state.send(sender, reply)
        else:
            state.send_after_sync(sender, reply)
        return granted and self._yields_to(sender, message)

    def _yields_to(self, sender: NodeId, message: PreVote) -> bool:
        """Two who ask at once would split the votes: the lesser stands back, but never twice in a row, since the other
        may be one that can speak but not hear."""
        state = self.state
        if not isinstance(state.role, PreCandidate) or self.yielded:
            return False
        ours = (*self.position(), state.options.priority, state.node)
        return (message.last_term, message.last_index, message.priority, sender) > ours

    def on_vote(self, sender: NodeId, message: Vote) -> bool:
        """The request is of our term. Whether we vote for the sender."""
        state = self.state
        granted = (
            state.rules.may_grant(state.vote, sender)
            and state.rules.is_up_to_date((message.last_term, message.last_index), self.position())
            and not self.ignores(message)
        )
        if granted and state.vote != sender:
            state.vote = sender
            state.unsaved = True
            self.await_outcome()
            state.note("voted", candidate=sender)
        # The vote does not count until it is durable.
        state.send_after_sync(sender, VoteReply(state.term, granted))
        return granted
