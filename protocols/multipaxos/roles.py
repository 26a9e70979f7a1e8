"""The roles of a Multi-Paxos node. Each holds only its own state, so that a follower cannot have promises."""

from collections import deque
from dataclasses import dataclass, field

from quorate.protocols.core import Entry, NodeId, Token
from quorate.protocols.shared.leadership import Leadership
from quorate.protocols.shared.progress import Peer


@dataclass(slots=True)
class Follower:
    """Acceptor and learner, as every node is; follows a leader if it knows one."""

    leader: NodeId | None = None
    upto: int = 0
    """Up to here each slot is chosen, or has our vote in the leader's ballot."""
    answer_due: bool = False
    """An Accepted is due, one for all accepts of a turn."""
    beyond: list[tuple[int, int]] = field(default_factory=list)
    """What this turn's accepts brought beyond a gap, as pairs of first and last."""
    round: int = 0


@dataclass(slots=True)
class Asking:
    """Asks whether a ballot could be prepared, and prepares none yet."""

    votes: dict[NodeId, int] = field(default_factory=dict)
    """How often each node's grant arrived."""
    refusals: set[NodeId] = field(default_factory=set)


@dataclass(slots=True)
class PhaseOne:
    """What the acceptors reported to this ballot."""

    expected: dict[NodeId, int] = field(default_factory=dict)
    """By acceptor that was asked: the slot at which the next part of its report begins."""
    complete: dict[NodeId, int] = field(default_factory=dict)
    """Whose whole report has arrived, and how often."""
    reported: dict[int, Entry] = field(default_factory=dict)
    """By slot: the vote of the highest ballot among all reports, where it was not proposed again yet."""
    end: int = 0
    """The highest slot that any report has named."""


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
    """The last slot that this ballot has a proposal for; all below have one, or are chosen."""
    waiting: deque[tuple[Token, bytes]] = field(default_factory=deque)
    """Proposals without a slot."""
    opening_due: bool = True
    """The no-op that opens this ballot has no slot yet."""
    prepared: set[int] = field(default_factory=set)
    """Configurations, by index, of which a quorum has promised this ballot."""
    extended_to: int = -1
    """The configuration, by index, whose acceptors were asked last to promise as well."""
    voted: int = 0
    """Up to here our own votes in this ballot count."""
    beyond: dict[int, int] = field(default_factory=dict)
    """By slot beyond a gap in what somebody has: who voted for it in this ballot, a bit for each node's number."""
    chosen: set[int] = field(default_factory=set)
    """Those of them that are known to be chosen."""
    peers: dict[NodeId, Peer] = field(default_factory=dict)
    known: dict[NodeId, int] = field(default_factory=dict)
    """Up to where each peer has on its disk that all is chosen."""
    bits: dict[NodeId, int] = field(default_factory=dict)
    took_effect: int = 0
    """The index of the latest configuration that is known to have taken effect."""
    met_at: int = -1
    """The index of the latest configuration whose members are among the peers."""
    governs_from: int = 0
    """The index of the configuration that governs the next slot to be chosen, when last looked."""


Role = Follower | Asking | Preparing | Leader
