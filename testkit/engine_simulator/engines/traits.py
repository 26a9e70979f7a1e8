"""What the invariant checker needs to know about an engine: how to read its state, and which guarantees it gives.

Invariants are stated once, over what every engine has (terms, leaders, commits, votes); each engine's adapter maps its own terms to these.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from quorate.protocols.core import Core, Effects, Message, NodeId
from quorate.testkit.engine_simulator.invariants.committed_log import CommittedLog
from quorate.testkit.engine_simulator.world.observed import ObservedNode


class View(Protocol):
    """Reads one engine's cores, promises and messages. It must be fast: some methods run after every step."""

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        """(term, whether it leads that term, commit index, last index)."""

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        """(term, vote) of a durable promise."""

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        """The (term, candidate) for which this message grants its sender's vote; candidate None: the addressee. None if no grant."""

    def durable(self, core: Core) -> int:
        """Up to where the core counts its own log as durable."""

    def role(self, core: Core) -> str:
        """leader, candidate, follower, learner, or outsider: in no configuration that it knows of. Asked when a fault strikes."""

    def matches(self, core: Core) -> Mapping[NodeId, int]:
        """How far each peer's log agrees with the leader's, as the leader knows it."""


class EngineInvariants(Protocol):
    """The invariants of one engine, in addition to those of all engines."""

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """The node's batch is in its log, though not durable yet, and no message that must wait for the disk was sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineTraits:
    """The part of an Engine that decides which invariants are checked, and how."""

    view: View
    votes: bool = False
    """Whether a leader is made by votes that `view.granted` shows, a majority of them."""
    keeps_votes: bool = True
    """Whether a promise names whom the vote went to; otherwise the term alone prevents a second vote."""
    own_term: bool = True
    """Whether a leader commits by counting only entries of its own term, and changes members only after one of them."""
    slots: bool = False
    """Whether a log is made of slots, decided in any order and written again under later ballots: logs have gaps and need not match, and a
    leader may begin without what was decided before. Its own invariants replace the common ones."""
    invariants: Callable[[Mapping[NodeId, ObservedNode], CommittedLog], EngineInvariants] | None = None
    """Invariants that only this engine has, for a world of these nodes."""
    lease: Callable[[Core], bool] | None = None
    """Whether the core relies on a lease now; None for engines without leases."""
    asks: Callable[[Message], tuple[int, int, int] | None] | None = None
    """(term, index and term of the last entry) that a request for a vote claims; None if it is none. For engines whose candidates ask
    only with what is durable."""
