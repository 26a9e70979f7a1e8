"""The roles of a Multi-Paxos node. Each role holds only its own state, so a follower cannot have collected promises, for example."""

from collections import deque
from dataclasses import dataclass, field

from quorate.protocols.core import Entry, NodeId, Token
from quorate.protocols.shared.leadership import Leadership
from quorate.protocols.shared.progress import Peer


@dataclass(slots=True)
class Follower:
    """A node that acts only as an acceptor and learner. It follows a leader if it knows one."""

    leader: NodeId | None = None
    upto: int = 0
    """The slot up to which every slot is chosen or has this node's vote in the leader's ballot."""
    answer_due: bool = False
    """True if an `Accepted` message has to be sent. One message covers all accepts in a batch of inputs."""
    beyond: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of slots that were accepted out of order in the current batch of inputs, as (first slot, last slot)."""
    round: int = 0
    promised_to: NodeId | None = None
    """The proposer to which this node has sent a promise while it knew no leader."""
    reporting_at: int = 0
    """The timer tick from which `Reporting` may be sent again."""


@dataclass(slots=True)
class PreCandidate:
    """A node that checks whether it could prepare a ballot, without creating one yet."""

    votes: dict[NodeId, int] = field(default_factory=dict)
    """The number of positive replies received from each node."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class PhaseOne:
    """The progress of phase 1: the reports that the acceptors have sent for this ballot."""

    expected: dict[NodeId, int] = field(default_factory=dict)
    """Maps each acceptor that received a `Prepare` to the slot at which the next part of its report must start."""
    complete: dict[NodeId, int] = field(default_factory=dict)
    """The acceptors whose report is complete, each with the number of copies of the report that have arrived."""
    reported: dict[int, Entry] = field(default_factory=dict)
    """The reported vote with the highest ballot, for each slot in which this node has not proposed a value yet."""
    end: int = 0
    """The highest slot in any report."""


@dataclass(slots=True)
class Preparing:
    hand_over: bool
    phase: PhaseOne = field(default_factory=PhaseOne)
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class Leader(Leadership):
    """The owner of a ballot that a quorum has promised."""

    phase: PhaseOne = field(kw_only=True)
    opened: int = field(kw_only=True)
    """The last slot that has a proposal in this ballot. All lower slots have one too, or are chosen."""
    waiting: deque[tuple[Token, bytes]] = field(default_factory=deque)
    """The proposals that have no slot yet."""
    opening_due: bool = True
    """True until a slot has been assigned to the no-op that starts this ballot."""
    prepared: set[int] = field(default_factory=set)
    """The indexes of the configurations in which a quorum has promised this ballot."""
    extended_to: int = -1
    """The index of the latest configuration whose acceptors have been included in phase 1."""
    voted: int = 0
    """The slot up to which this node's own votes in this ballot count towards a quorum."""
    beyond: dict[int, int] = field(default_factory=dict)
    """The votes that arrived out of order. For each such slot, a bit mask shows which acceptors voted in this ballot."""
    chosen: set[int] = field(default_factory=set)
    """The slots in `beyond` that are known to be chosen."""
    peers: dict[NodeId, Peer] = field(default_factory=dict)
    known: dict[NodeId, int] = field(default_factory=dict)
    """The commit index that each peer has recorded on disk."""
    bits: dict[NodeId, int] = field(default_factory=dict)
    took_effect: int = 0
    """The index of the latest configuration that is known to have taken effect."""
    tracked_configuration: int = -1
    """The index of the latest configuration whose members are tracked in `peers`."""
    governs_from: int = 0
    """The index of the configuration that applied to the first undecided slot at the last check."""


Role = Follower | PreCandidate | Preparing | Leader
