"""The roles of a node. Each holds only its own state, so that a follower cannot have votes."""

from dataclasses import dataclass, field
from typing import Generic, TypeVar

from quorate.protocols.core import NodeId
from quorate.protocols.shared.leadership import Leadership
from quorate.protocols.shared.progress import HeardPeer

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
