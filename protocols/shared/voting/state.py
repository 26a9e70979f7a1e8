"""What the parts of a node share: identity, persistent state, clocks, and the effects being gathered.

Persistent (durable before it is answered): term, vote, log. All else is rebuilt after a restart; the commit index
starts at the snapshot. Figure 3.1 of Ongaro's thesis.

Each role holds only its own state, so that a follower cannot have votes.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Generic, TypeVar

from quorate.protocols.core import Configuration, Entry, Message, NodeId, Note, Progress, Snapshot, Status
from quorate.protocols.shared.leadership import ElectedState, Leadership
from quorate.protocols.shared.progress import HeardPeer, progress_of
from quorate.protocols.shared.state import LogState, lived_before
from quorate.protocols.shared.voting.ballots import HardState
from quorate.protocols.shared.voting.options import TermOptions
from quorate.protocols.shared.voting.rules import TermRules

Peer = TypeVar("Peer", bound=HeardPeer)
"""What the engine's leader knows of a follower."""


@dataclass(slots=True)
class Follower:
    """Engines add what theirs must remember."""

    leader: NodeId | None = None


@dataclass(slots=True)
class PreCandidate:
    """Asks whether an election could be won, in no new term."""

    votes: dict[NodeId, int] = field(default_factory=dict)
    """How often each node's grant arrived."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class Candidate:
    hand_over: bool
    votes: dict[NodeId, int] = field(default_factory=dict)
    """Its own is missing until it is durable."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class Leader(Leadership, Generic[Peer]):
    """`first_index` is where its own term begins: nothing is committed by counting below it."""

    peers: dict[NodeId, Peer] = field(default_factory=dict)
    counting_due: bool = False
    """Something was acknowledged since the last count."""


CAMPAIGNING = (PreCandidate, Candidate)
NOT_FOLLOWING = (Leader, PreCandidate, Candidate)
"""Tuples, for isinstance builds a union anew with each call, and these are asked for with every message."""


class TermState(LogState[Leader[Peer]], ElectedState[Leader[Peer]], Generic[Peer]):
    """One node's state, of an engine that extends the options, the rules and the follower. Parts read it freely; roles
    change in the succession only."""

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
        self.restarted = lived_before(members, promise, snapshot, entries)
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
        """The node at a glance, for people and metrics."""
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
