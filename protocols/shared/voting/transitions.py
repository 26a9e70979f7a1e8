"""Role transitions, from the loss of a leader to the election of the next one. Roles change only in this module.

These are Raft's elections (Ongaro's thesis 3.4, 3.10, 9.6), which KIP-595 and KIP-996 adopted for KRaft. A node becomes the leader only
after its term is durable, so a leader never forgets its term or its vote in a crash.
"""

from collections.abc import Callable

from quorate.protocols.core import NO_ORIGIN, InvalidMessage, Kind, NodeId
from quorate.protocols.shared.progress import HeardPeer
from quorate.protocols.shared.reads import Reads
from quorate.protocols.shared.state import check_term
from quorate.protocols.shared.voting.ballots import PreVoteReply
from quorate.protocols.shared.voting.commit_tracker import CommitTracker
from quorate.protocols.shared.voting.election import Elections
from quorate.protocols.shared.voting.handover import Handover
from quorate.protocols.shared.voting.options import NEVER_ELECTED
from quorate.protocols.shared.voting.state import NOT_FOLLOWING, Candidate, Follower, Leader, PreCandidate, TermState


class RoleTransitions[Peer: HeardPeer]:
    """Moves a node between the follower, pre-candidate, candidate and leader roles."""

    def __init__(
        self,
        state: TermState[Peer],
        elections: Elections[Peer],
        commits: CommitTracker[Peer],
        handover: Handover[Peer],
        reads: Reads[Leader[Peer]],
        follower: Callable[[NodeId | None], Follower],
    ) -> None:
        """Creates the component. `follower` is a factory for the engine's follower role. It takes the name of the leader, or None if the
        leader is unknown.
        """
        self.state = state
        self.elections = elections
        self.commits = commits
        self.handover = handover
        self.reads = reads
        self.follower = follower
        self.led_terms: set[int] = set()
        """The terms in which this node has been the leader since it last started. This node proposed all entries of those terms."""

    # Events that lead to an election

    def tick(self) -> bool:
        """Handles a tick. Returns True if this node is the leader and must step down because no quorum responds."""
        timed_out = self.elections.tick()
        self.reads.tick()
        self.handover.tick()
        role = self.state.role
        if isinstance(role, Leader):
            return self.commits.has_lost_quorum(role) and self.state.timer >= self.elections.grace_until
        if timed_out:
            self.on_timeout()
        return False

    def on_timeout(self) -> None:
        """Handles an election timeout, or the shorter timeout that follows a lost connection to the leader."""
        elections = self.elections
        elections.heard = None
        if not elections.may_campaign() or not elections.outranks():
            self.become_follower(self.state.term, None)
            elections.restart_timer_quickly()
        elif self.state.rules.asks_before_campaigning():
            self.become_precandidate()
        else:
            self.become_candidate(hand_over=False)

    def on_handover(self) -> None:
        """Starts an election because the leader is transferring leadership to this node."""
        if self.elections.may_campaign(hand_over=True):
            self.become_candidate(hand_over=True)
        elif self.state.options.priority == NEVER_ELECTED:
            self.state.note("transfer_declined")

    def on_synced(self, serial: int) -> None:
        """Records that all write batches up to the given serial number are durable. They may include this node's own vote."""
        state = self.state
        state.mark_synced(serial)
        more = state.log.synced(serial)
        role = state.role
        if isinstance(role, Leader):
            role.counting_due = role.counting_due or more
        elif isinstance(role, Candidate):
            self.on_votes(role)

    def follow(self, leader: NodeId) -> None:
        """Follows the leader that sent a message in the current term."""
        following = self.state.following
        if following is None or following.leader != leader:
            if following is not None and following.leader is not None:
                raise InvalidMessage(
                    f"{leader} claims to be the leader of term {self.state.term}, but {following.leader} is already the leader of that term"
                )
            self.become_follower(self.state.term, leader)
        self.elections.leader_heard()

    def yield_attempt(self) -> None:
        """Abandons this election attempt in favour of a higher-ranked pre-candidate."""
        self.become_follower(self.state.term, None)
        self.elections.give_way()

    def on_pre_vote_reply(self, me: PreCandidate, sender: NodeId, message: PreVoteReply) -> None:
        if message.term > self.state.term and not message.granted:
            check_term(message.term, self.state.term)
            self.become_follower(message.term, None)
            self.elections.restart_timer_quickly()
            return
        self.elections.count(me, sender, granted=message.granted)
        if self.elections.has_won(me):
            self.become_candidate(hand_over=False)
        elif self.elections.has_lost(me):
            self.become_follower(self.state.term, None)
            self.elections.restart_timer_quickly()

    def on_votes(self, me: Candidate) -> None:
        """Counts the votes whenever a vote arrives or this node's own vote becomes durable.

        A node becomes the leader only after its own vote has been counted, so a leader's term is always durable on its own disk.
        """
        state = self.state
        if state.rules.own_vote_counts(durable=state.promise_durable):
            me.votes[state.node] = 1
            if self.elections.has_won(me):
                self.become_leader()
                return
        if self.elections.has_lost(me):
            self.become_follower(state.term, None)
            self.elections.lost()

    # Roles

    def become_follower(self, term: int, leader: NodeId | None) -> None:
        state, before = self.state, self.state.role
        known = state.leader
        if term > state.term:
            state.set_term(term, "")
            self.elections.heard = None
        state.role = self.follower(leader)
        if isinstance(before, Leader):
            known = None
            self.elections.heard = None
            self.reads.stop_leading()
            state.note("stepped_down")
        was_other = isinstance(before, NOT_FOLLOWING)
        if was_other:
            self.elections.restart_timer()
        if leader is not None:
            self.handover.leader_known(leader)
        if leader != known or was_other:
            state.note("became_follower", leader=leader)

    def become_precandidate(self) -> None:
        state = self.state
        me = state.role = PreCandidate()
        self.elections.restart_timer_quickly()
        state.note("pre_vote", last=state.log.last)
        if self.elections.ask_pre_votes(me):
            self.become_candidate(hand_over=False)

    def become_candidate(self, *, hand_over: bool) -> None:
        state = self.state
        state.set_term(state.term + 1, state.node)
        me = state.role = Candidate(hand_over)
        self.elections.await_outcome()
        state.note("campaign", last=state.log.last, hand_over=hand_over)
        self.elections.ask_votes(me)
        self.on_votes(me)

    def become_leader(self) -> None:
        state, log = self.state, self.state.log
        assert isinstance(state.role, Candidate), state
        if self.handover.running is not None:
            self.handover.leader_known(state.node)
        me: Leader[Peer] = Leader(first_index=log.last + 1, heartbeat_at=state.now)
        state.role = me
        self.elections.won()
        self.commits.track_peers(me)
        self.led_terms = {term for term in self.led_terms if term > (log.term_at(state.commit) or 0)} | {state.term}
        if state.rules.opens_term_with_noop():
            log.add(state.term, NO_ORIGIN, Kind.NOOP, b"")
        self.reads.become_leader()
        state.note("became_leader", first=me.first_index)
