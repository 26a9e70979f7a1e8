"""The state that the components of a node share: identity, persistent state, clocks and pending effects.

The term, the vote and the log are persistent, and are durable before any response depends on them. Everything else is rebuilt after a
restart, and the commit index starts at the snapshot. See figure 3.1 of Ongaro's thesis.

Each role holds only its own state, so a follower cannot have votes, for example.
"""

from dataclasses import dataclass, field
from random import Random

from quorate.protocols.core import Configuration, Entry, Message, NodeId, Note, Progress, Snapshot, Status
from quorate.protocols.shared.leadership import ElectedState, Leadership
from quorate.protocols.shared.progress import HeardPeer, progress_of
from quorate.protocols.shared.state import LogState, may_have_restarted
from quorate.protocols.shared.voting.ballots import HardState
from quorate.protocols.shared.voting.options import TermOptions
from quorate.protocols.shared.voting.rules import TermRules


@dataclass(slots=True)
class Follower:
    """The follower role, to which each engine adds its own fields."""

    leader: NodeId | None = None


@dataclass(slots=True)
class PreCandidate:
    """A node that checks whether it could win an election, without starting a new term."""

    votes: dict[NodeId, int] = field(default_factory=dict)
    """The number of positive replies received from each node."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class Candidate:
    hand_over: bool
    votes: dict[NodeId, int] = field(default_factory=dict)
    """The number of positive replies received from each node. The candidate's own vote is added once it is durable."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class Leader[Peer: HeardPeer](Leadership):
    """The leader role. `first_index` is the first index of the leader's term. Entries of earlier terms are never committed by counting
    replicas.
    """

    peers: dict[NodeId, Peer] = field(default_factory=dict)
    counting_due: bool = False
    """True if an acknowledgement has arrived since the commit index was last computed."""


CAMPAIGNING = (PreCandidate, Candidate)
NOT_FOLLOWING = (Leader, PreCandidate, Candidate)
"""The roles other than follower. This is a tuple because it is checked for every message, and a union would be rebuilt on each check."""


class TermState[Peer: HeardPeer](LogState[Leader[Peer]], ElectedState[Leader[Peer]]):
    """The state of one node. Each engine extends the options, the rules and the follower role.

    All components may read the state, but only `RoleTransitions` changes the role.
    """

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: TermOptions,
        rules: TermRules,
        follower: Follower,
        rng: Random,
        incarnation: int,
        promise: HardState | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        super().__init__(node, members, rules.log_type, snapshot, entries)
        self.options: TermOptions = options
        self.rules: TermRules = rules
        self.rng = rng
        self.incarnation = incarnation
        self.restarted = may_have_restarted(members, promise, snapshot, entries)
        self.term = promise.term if promise else 0
        self.vote: NodeId = promise.vote if promise else ""
        assert self.term >= self.log.last_term, (self.term, self.log.last_term)
        self.role: Follower | PreCandidate | Candidate | Leader[Peer] = follower

    def __repr__(self) -> str:
        role = type(self.role).__name__
        return f"<{role} {self.node} term={self.term} commit={self.commit}/{self.log.last} durable={self.log.durable}>"

    @property
    def leader(self) -> NodeId | None:
        role = self.role
        if isinstance(role, Leader):
            return self.node
        return None if isinstance(role, CAMPAIGNING) else role.leader

    @property
    def serving(self) -> Leader[Peer] | None:
        role = self.role
        return role if isinstance(role, Leader) else None

    @property
    def following(self) -> Follower | None:
        role = self.role
        return None if isinstance(role, NOT_FOLLOWING) else role

    @property
    def status(self) -> Status:
        """A summary of the node's state, for operators and metrics."""
        log, role = self.log, self.role
        progress: dict[NodeId, Progress] = {}
        match role:
            case Leader():
                name = "leader"
                progress = progress_of(role.peers, log.last, self.timer, self.options.election_ticks)
            case Candidate():
                name = "candidate"
            case PreCandidate():
                name = "precandidate"
            case _:
                name = "follower" if self.node in self.configuration.voters else "learner"
        return Status(name, self.term, self.leader, self.commit, log.first, log.last, log.durable, self.configuration, progress)

    def own_term(self) -> int:
        return self.term

    @property
    def configuration(self) -> Configuration:
        return self.rules.governing(self.configurations, self.commit)

    def set_term(self, term: int, vote: NodeId) -> None:
        assert term > self.term or (term == self.term and self.vote in ("", vote)), (self, term, vote)
        self.term, self.vote = term, vote
        self.unsaved = True

    def promise(self) -> Message:
        return HardState(self.rules.term_to_persist(self.term), self.rules.vote_to_persist(self.vote))

    def note(self, kind: str, **fields: str | int | bool | None) -> None:
        self.out.notes.append(Note(kind, {"term": self.term, **fields}))
