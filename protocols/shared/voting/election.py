"""Elections: when a node may campaign, and which candidate it votes for.

A node grants one vote per term, to the first candidate whose log is at least as up to date as its own (Raft thesis 3.4, 3.6.1). Pre-vote,
leader stickiness and check-quorum prevent a single node that has lost contact with the leader from deposing the leader (4.2.3, 6.2, 9.6).
The timers are in protocols/shared/election_timer.

Priorities follow JRaft: a node does not campaign while its priority is below a target priority, and the target decreases with each timeout.
A node with priority 0 campaigns only if its newer log keeps blocking the other candidates, and then transfers leadership to one of them.
"""

from quorate.protocols.core import NodeId
from quorate.protocols.shared.election_timer import ElectionTimer
from quorate.protocols.shared.progress import HeardPeer
from quorate.protocols.shared.quorum import majority
from quorate.protocols.shared.voting.ballots import PreVote, PreVoteReply, Vote, VoteReply
from quorate.protocols.shared.voting.options import NEVER_ELECTED
from quorate.protocols.shared.voting.state import Candidate, PreCandidate, TermState

# As in JRaft, each timeout lowers the target priority by a fifth, but by at least this much.
PRIORITY_STEP_MIN = 10
PRIORITY_STEP_PART = 5
# The number of election timeouts for which a node with priority 0 lets the other nodes try, after it has first blocked a candidate.
BLOCKED_TIMEOUTS = 5


class Elections[Peer: HeardPeer](ElectionTimer):
    """Requests and grants the votes of one node."""

    def __init__(self, state: TermState[Peer]) -> None:
        self.target_priority = state.options.target_priority
        self.blocked: dict[NodeId, int] = {}
        """If this node has priority 0, the timer tick at which it first refused each candidate for an older log."""
        options = state.options
        super().__init__(state, state.rules, options.failover_tries, options.failover_ticks_max, starts_quickly=options.starts_quickly)
        self.state: TermState[Peer] = state

    def quick_delay(self) -> int:
        options = self.state.options
        return self.state.rng.randint(options.failover_ticks_min, options.failover_ticks_max)

    def leader_found(self) -> None:
        self.target_priority = self.state.options.target_priority
        self.blocked.clear()

    def ignores(self, vote: Vote) -> bool:
        """Returns True if this node ignores a vote request and does not adopt its term. A request that results from a leadership transfer
        is never ignored.
        """
        return not vote.hand_over and (self.is_sticky() or self.promises.is_binding)

    # Campaigning

    def may_campaign(self, *, hand_over: bool = False) -> bool:
        """Returns True if this node is a voter, is eligible by its priority, and is not waiting for a leader's lease to expire.

        The configuration in effect is always the latest one in the log, so a node never campaigns with an unapplied configuration.
        """
        state = self.state
        latest = state.configuration
        # A voter that the latest configuration removes may be the only node that has that configuration. Until the change commits, that
        # voter must be able to lead, without counting its own vote (4.2.2). Changes happen one at a time, so the previous configuration is
        # committed even if this node does not know it. After a restart, the node has no commit index, and the first configuration of a
        # joining node is empty.
        node, disk = state.node, state.options.storage
        voter = latest.has_voter(node, disk) or (latest.index > state.commit and state.configurations[-2].has_voter(node, disk))
        is_needed = any(state.timer - since >= BLOCKED_TIMEOUTS * state.options.election_ticks for since in self.blocked.values())
        if not voter or (state.options.priority == NEVER_ELECTED and not is_needed):
            return False
        return hand_over or not self.promises.is_binding

    def outranks(self) -> bool:
        """Returns True if this node's priority is at least the target priority.

        Otherwise the method lowers the target priority, but never below 1, as in JRaft.
        """
        options = self.state.options
        if options.priority <= NEVER_ELECTED or options.priority >= self.target_priority:
            return True
        step = max(PRIORITY_STEP_MIN, self.target_priority // PRIORITY_STEP_PART)
        self.target_priority = max(1, self.target_priority - step)
        return False

    def position(self) -> tuple[int, int]:
        """Returns the pair (last term, last index), which is used to compare logs."""
        return self.state.log.last_term, self.state.log.last

    def ask_pre_votes(self, me: PreCandidate) -> bool:
        """Sends a pre-vote request to all other voters. Returns True if this node's own vote is already a majority."""
        state = self.state
        last_term, last_index = self.position()
        message = PreVote(state.term, last_index, last_term, state.options.priority)
        for name in sorted(state.configuration.voters - {state.node}):
            state.send(name, message)
        me.votes[state.node] = 1
        return self.has_won(me)

    def ask_votes(self, me: Candidate) -> None:
        """Requests votes from all other voters once the term, the vote and the log are durable.

        If a request were sent before the sync, it could arrive after this node has crashed and lost those writes. The node could then enter
        the same term again, and count votes that were granted for entries that it no longer has.
        """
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
        """Returns True if a majority has refused to vote for this node, so it need not wait for the remaining replies."""
        voters = self.state.configuration.voters
        return len(me.refusals & voters) >= majority(len(voters))

    def count(self, me: PreCandidate | Candidate, sender: NodeId, *, granted: bool) -> None:
        """Records one voter's response."""
        if granted:
            me.votes[sender] = me.votes.get(sender, 0) + 1
        else:
            me.refusals.add(sender)

    # Voting

    def on_pre_vote(self, sender: NodeId, message: PreVote) -> bool:
        """Answers a pre-vote as it would answer a vote request for the next term, but changes no state.

        Returns True if this node should abandon its own attempt in favour of the sender.
        """
        state = self.state
        granted = (
            message.term >= state.term
            and state.rules.is_up_to_date((message.last_term, message.last_index), self.position())
            and not self.is_sticky()
            and not self.promises.is_binding
        )
        is_blocked = sender in state.configuration.voters and (message.last_term, message.last_index) < self.position()
        if is_blocked and self.heard is None and state.options.priority == NEVER_ELECTED != message.priority:
            self.blocked.setdefault(sender, state.timer)
        reply = PreVoteReply(state.term, message.term, granted)
        state.send_after_promise(sender, reply)
        return granted and self._yields_to(sender, message)

    def _yields_to(self, sender: NodeId, message: PreVote) -> bool:
        """Returns True if this pre-candidate should yield to another one, which avoids a split vote.

        The lower-ranked node yields. It never yields twice in a row, because the other node might be unable to receive messages and would
        then never win.
        """
        state = self.state
        if not isinstance(state.role, PreCandidate) or self.yielded:
            return False
        ours = (*self.position(), state.options.priority, state.node)
        return (message.last_term, message.last_index, message.priority, sender) > ours

    def on_vote(self, sender: NodeId, message: Vote) -> bool:
        """Handles a vote request for the current term, and returns whether the vote was granted."""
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
