"""The part of a core that does not depend on how entries are replicated: elections, requests, snapshots and the end of a batch of inputs.

Raft and KRaft build on it. They only define how entries and heartbeats reach the followers.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

from quorate.protocols.core import Effects, Entry, Message, NodeId, Reason, Snapshot, Status, Token
from quorate.protocols.shared.handover import PendingTransfer
from quorate.protocols.shared.leader_based import LeaderBasedCore
from quorate.protocols.shared.membership import LogMembership
from quorate.protocols.shared.outcomes import Outcomes, take_removed
from quorate.protocols.shared.progress import HeardPeer
from quorate.protocols.shared.quorum import reached
from quorate.protocols.shared.reads import HeartbeatRounds, ReadIndex, ReadIndexReply, Reads
from quorate.protocols.shared.snapshots import Snapshots
from quorate.protocols.shared.state import check_term
from quorate.protocols.shared.voting.ballots import PreVote, PreVoteReply, Vote, VoteReply
from quorate.protocols.shared.voting.commit_tracker import CommitTracker
from quorate.protocols.shared.voting.election import Elections
from quorate.protocols.shared.voting.handover import Handover
from quorate.protocols.shared.voting.state import Candidate, Follower, Leader, PreCandidate, TermState
from quorate.protocols.shared.voting.transitions import RoleTransitions


class LeaderHandler[Peer: HeardPeer](HeartbeatRounds[Leader[Peer]]):
    """The leader side of an engine's replication."""

    def __init__(self, commits: CommitTracker[Peer]) -> None:
        self.commits = commits

    def has_lease(self, me: Leader[Peer]) -> bool:
        return self.commits.has_lease(me)

    def count_rounds(self, me: Leader[Peer]) -> None:
        self.commits.count_rounds(me)

    @abstractmethod
    def replicate(self, me: Leader[Peer], batch: list[Entry], packed: bytes) -> None:
        """Sends new entries and the commit index to the followers. `batch` holds the entries that are about to be written to the log, and
        `packed` is their encoding.
        """

    @abstractmethod
    def dismiss(self, me: Leader[Peer], name: NodeId, peer: Peer) -> None:
        """Sends the last message to a peer whose removal has been committed."""

    @abstractmethod
    def resign(self, me: Leader[Peer]) -> None:
        """Lets a voter take over without waiting for a timeout, after this leader's removal has been committed (3.10, 4.2.2)."""

    @abstractmethod
    def on_unreachable(self, me: Leader[Peer], peer_name: NodeId) -> None:
        """Handles a lost connection to a peer."""

    @abstractmethod
    def on_transferred(self, me: Leader[Peer], to: NodeId, index: int, *, ok: bool) -> None:
        """Handles the result of transferring the snapshot that ends at `index`."""


class FollowerHandler(ABC):
    """The follower side of an engine's replication."""

    @abstractmethod
    def flush(self) -> None:
        """Sends the leader one message that covers the current batch of inputs."""

    @abstractmethod
    def installed(self) -> None:
        """Resumes replication after a snapshot was installed, or was rejected as outdated."""


class TermCore[Peer: HeardPeer](LeaderBasedCore[Leader[Peer]]):
    """One node of a group that elects a leader for each term. Each engine supplies its own handlers for the leader's and the follower's
    side of replication.
    """

    from_leader: tuple[type[Message], ...]
    """The message types that only the leader of a term sends."""

    def __init__(
        self,
        state: TermState[Peer],
        commits: CommitTracker[Peer],
        snapshots: Snapshots,
        handover: Handover[Peer],
        leading: LeaderHandler[Peer],
        following: FollowerHandler,
        follower: Callable[[NodeId | None], Follower],
    ) -> None:
        """Creates the core. `follower` is a factory for the engine's follower role. It takes the name of the leader, or None if the leader
        is unknown.
        """
        self.state: TermState[Peer] = state
        self.commits = commits
        self.snapshots = snapshots
        self.handover: Handover[Peer] = handover
        self.leading = leading
        self.following = following
        self.elections: Elections[Peer] = Elections(state)
        self.reads = Reads(state, leading)
        self.membership = LogMembership(state, commits)
        self.succession = RoleTransitions(state, self.elections, commits, handover, self.reads, follower)
        self.outcomes = Outcomes(state, self.membership, snapshots)

    @property
    def status(self) -> Status:
        return self.state.status

    # Elections and reads

    def hear(self, sender: NodeId, message: Message) -> None:
        """Handles the election and read messages that all engines with terms share."""
        state = self.state
        match message:
            case ReadIndex():
                self.reads.on_read_index(sender, message)
            case ReadIndexReply():
                self.reads.on_read_index_reply(message)
            case Vote():
                self._on_vote(sender, message)
            case VoteReply():
                if self.is_of_our_term(sender, message.term, message) and isinstance(state.role, Candidate):
                    self.elections.count(state.role, sender, granted=message.granted)
                    self.succession.on_votes(state.role)
            case PreVote():
                if self.elections.on_pre_vote(sender, message):
                    self.succession.yield_attempt()
            case PreVoteReply():
                if message.asked == state.term and isinstance(state.role, PreCandidate):
                    self.succession.on_pre_vote_reply(state.role, sender, message)
                else:
                    self.is_of_our_term(sender, message.term, message)
            case _:
                state.note("message_unknown", sender=sender, type=type(message).__name__)

    def _on_vote(self, sender: NodeId, message: Vote) -> None:
        state = self.state
        if message.term > state.term and self.elections.ignores(message):
            return
        voted = self.is_of_our_term(sender, message.term, message) and self.elections.on_vote(sender, message)
        if voted and isinstance(state.role, PreCandidate):
            self.succession.become_follower(state.term, None)

    def is_of_our_term(self, sender: NodeId, term: int, message: Message) -> bool:
        """Returns True if a message should be processed. If the message has a higher term, the node adopts that term.

        If the message has a lower term, the sender is told the current term. With pre-vote enabled, a stale leader might otherwise never
        learn of the newer term.
        """
        state = self.state
        if term > state.term:
            check_term(term, state.term)
            self.succession.become_follower(term, sender if isinstance(message, self.from_leader) else None)
        elif state.rules.is_stale(term, state.term):
            if isinstance(message, Vote):
                state.send_after_sync(sender, VoteReply(state.term, False))
            else:
                self.tell_term(sender, message)
            return False
        return True

    @abstractmethod
    def tell_term(self, sender: NodeId, message: Message) -> None:
        """Replies to a message from an older term with the current term, if the message type requires a reply."""

    def unreachable(self, peer: NodeId) -> None:
        role, following = self.state.role, self.state.following
        if isinstance(role, Leader):
            self.leading.on_unreachable(role, peer)
        elif following is not None and following.leader == peer:
            self.elections.leader_lost()

    def synced(self, serial: int) -> None:
        self.succession.on_synced(serial)

    # Proposals

    def propose(self, data: bytes, token: Token) -> None:
        state = self.state
        me = state.role
        if me.__class__ is not Leader or self.handover.running is not None:
            state.refuse(token, Reason.NOT_LEADER, None if me.__class__ is Leader else state.leader)
            return
        assert isinstance(me, Leader)
        state.append_proposal(me, state.term, data, token)

    # Snapshots

    def compact(self, snapshot: Snapshot) -> None:
        self.snapshots.compact(snapshot)

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        state = self.state
        if snapshot.term > state.term:
            # The transfer began before this node lost its disk. A log must never be ahead of the term that is stored with it.
            self.succession.become_follower(snapshot.term, None)
        if isinstance(state.role, Leader):
            return  # A leader never needs a snapshot.
        if state.rules.may_install(snapshot.index, state.commit):
            self.snapshots.install(snapshot)
        self.following.installed()

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None:
        if isinstance(self.state.role, Leader):
            self.leading.on_transferred(self.state.role, to, snapshot.index, ok=ok)

    # The end of a batch of inputs. All inputs in a batch share one log write and one message per follower.

    def take(self) -> Effects | None:
        role = self.state.role
        if isinstance(role, Leader):
            if self._lead(role):
                self.state.note("removed")
                self.succession.become_follower(self.state.term, None)
        else:
            self._follow()
        return self.state.close()

    def _lead(self, me: Leader[Peer]) -> bool:
        """Performs the leader's work at the end of a batch of inputs. Returns True if it must step down because its removal has been
        committed.
        """
        state = self.state
        self.commits.count_commits(me)
        removed = self.outcomes.report()
        if len(me.peers) >= len(state.configurations[-1].members):
            for name, peer in take_removed(state, me.peers):
                self.leading.dismiss(me, name, peer)
        if removed:
            self.leading.resign(me)
        elif self.handover.running is not None:
            self.handover.advance(me)
        else:
            self.membership.promote_caught_up(me)
            if self.elections.blocked:
                self._yield_to_blocked(me)
        self.reads.serve(me)
        state.write_own(me)
        self.leading.replicate(me, state.out.entries, state.out.packed)
        return removed

    def _yield_to_blocked(self, me: Leader[Peer]) -> None:
        """Makes a leader with priority 0 try one transfer to each candidate that it has blocked, once that candidate has caught up."""
        state = self.state
        for name in sorted(self.elections.blocked.keys() & state.configuration.voters):
            if me.peers[name].match >= state.commit >= me.first_index:
                del self.elections.blocked[name]
                self.handover.running = PendingTransfer(name, None, state.timer + state.options.election_ticks)
                return

    def _follow(self) -> None:
        """Finishes a batch of inputs on a non-leader. It sends replies, forwards reads, reports outcomes and writes received entries."""
        state = self.state
        if state.following is not None:
            self.following.flush()
            self.reads.ask()
        self.outcomes.report()
        state.write_received(self.snapshots.blobs)

    # Idle time. A host with a thousand idle groups should not have to tick each group a hundred times per second.

    def idle_ticks(self) -> int:
        """Returns the number of ticks until this node might have to act, assuming that no event arrives.

        The engine's own replication timers are ignored. The result may be too low, which is harmless, but it is never too high.
        """
        state, elections = self.state, self.elections
        if elections.promises.fresh or self.reads.waiting_count or self.handover.running is not None:
            return 1
        role = state.role
        if isinstance(role, Leader):
            return max(1, min(role.heartbeat_at - state.now, self._quorum_ticks(role)))
        return max(1, elections.timeout - (state.timer - elections.since))

    def _quorum_ticks(self, me: Leader[Peer]) -> int:
        """Returns the number of ticks until this leader would step down for lack of a quorum.

        The result is 1 while a learner awaits promotion, because the learner's progress is checked on every tick.
        """
        state = self.state
        timer, peers = state.timer, me.peers
        heard: list[int] = []
        for member in state.configuration.members:
            if member.voter:
                heard.append(timer if member.name == state.node else peers[member.name].heard)
            elif member.promote:
                return 1
        if not heard:
            return 1
        return state.options.election_ticks - (timer - reached(heard))
