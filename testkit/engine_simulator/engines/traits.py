"""What the invariant checker needs to know about an engine: how to read its state and which guarantees it gives.

The invariants are stated once, in terms of concepts that every engine has: terms, leaders, commits and votes. Each adapter maps its
engine's concepts to these.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from quorate.protocols.core import Core, Effects, Message, NodeId
from quorate.testkit.engine_simulator.invariants.committed_log import CommittedLog
from quorate.testkit.engine_simulator.world.observed import ObservedNode


class View(Protocol):
    """Gives the invariant checker uniform access to the state, persisted votes and messages of any engine.

    Implementations must be fast, because some methods run after every event.
    """

    def summary(self, core: Core) -> tuple[int, bool, int, int]:
        """Returns (term, whether the core leads that term, commit index, last index)."""

    def promised(self, promise: Message) -> tuple[int, NodeId | None]:
        """Returns the (term, vote) that are recorded in `promise`, the engine's persistent election state."""

    def granted(self, message: Message) -> tuple[int, NodeId | None] | None:
        """Returns (term, candidate) if the message grants a vote, or None otherwise. If the candidate is None, the vote is for the
        message's recipient.
        """

    def durable(self, core: Core) -> int:
        """Returns the index up to which the core considers its log durable."""

    def role(self, core: Core) -> str:
        """Returns "leader", "candidate", "follower", "learner" or "outsider" (a non-member). It is called when a fault is injected."""

    def matches(self, core: Core) -> Mapping[NodeId, int]:
        """Returns the leader's match index for each peer."""


class EngineInvariants(Protocol):
    """Engine-specific invariants, which are checked in addition to the common ones."""

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called when the node's batch has been written to the log but is not yet durable. No message that depends on the batch has been
        sent.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineTraits:
    """The part of an `Engine` that determines which invariants are checked, and how."""

    view: View
    votes: bool = False
    """True if a node becomes leader by winning a majority of votes, as reported by `view.granted`."""
    keeps_votes: bool = True
    """True if the persistent election state records which node received the vote. If False, the term alone prevents a second vote."""
    own_term: bool = True
    """True if a leader counts replicas only to commit entries of its own term, as in Raft. Such a leader must also commit an entry of its
    term before it changes the membership.
    """
    slots: bool = False
    """True if the log consists of slots that can be decided in any order and rewritten in later ballots.

    Such logs can have gaps and can differ between nodes, and a new leader can lack entries that were already decided. The engine's own
    invariants replace the common invariants about logs.
    """
    invariants: Callable[[Mapping[NodeId, ObservedNode], CommittedLog], EngineInvariants] | None = None
    """Creates the engine-specific invariants for a simulated cluster with the given nodes."""
    lease: Callable[[Core], bool] | None = None
    """Returns whether the core currently relies on a lease. This is None for engines without leases."""
    asks: Callable[[Message], tuple[int, int, int] | None] | None = None
    """Returns the (term, last index, last term) of a vote request, or None for any other message.

    This attribute is set only for engines in which a candidate's state must be durable before the candidate requests votes.
    """
