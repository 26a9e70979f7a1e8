"""What a KRaft follower knows, what its leader knows of it, and the state of a node; the other roles are in shared/voting."""

from dataclasses import dataclass, field

from quorate.protocols.kraft.messages import Fetch
from quorate.protocols.kraft.options import KRaftOptions
from quorate.protocols.kraft.rules import Rules
from quorate.protocols.shared.progress import CatchUp, SnapshotTransfer
from quorate.protocols.shared.voting import state
from quorate.protocols.shared.voting.state import Leader, TermState


@dataclass(slots=True)
class Follower(state.Follower):
    fetch: Fetch | None = None
    """The last that was sent."""
    unanswered: bool = False
    fetched_at: int = 0
    """Timer tick at which its id was given."""
    round: int = 0
    """The highest that this leader told."""


@dataclass(slots=True)
class Fetcher:
    """One follower as its leader sees it. `match` never falls."""

    heard: int
    """Timer tick of its last fetch."""
    catch_up: CatchUp
    match: int = 0
    acked_round: int = 0
    id: int = 0
    """Of its newest fetch."""
    parked: Fetch | None = None
    """That fetch, while it has no answer."""
    begun: bool = False
    """It has fetched in this epoch, and nothing was lost since: it knows whom to fetch from."""
    begin_at: int = 0
    """The timer tick from which it may be told again whom to fetch from."""
    snapshot_told: int = 0
    """The index of the snapshot that it was told of last."""
    transfer: SnapshotTransfer = field(default_factory=SnapshotTransfer)

    @property
    def state(self) -> str:
        if self.transfer.index:
            return "snapshot"
        return "fetching" if self.parked is None else "parked"


class KRaftState(TermState[Fetcher]):
    options: KRaftOptions
    rules: Rules

    @property
    def following(self) -> Follower | None:
        role = self.role
        return role if isinstance(role, Follower) else None


KRaftLeader = Leader[Fetcher]
