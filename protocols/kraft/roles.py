"""The follower role, the leader's view of a follower, and the node state of KRaft. The other roles are in shared/voting."""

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
    """The last fetch that was sent."""
    is_fetch_pending: bool = False
    fetched_at: int = 0
    """The timer tick at which the current fetch ID was first sent."""
    round: int = 0
    """The number of the latest heartbeat round received from this leader."""


@dataclass(slots=True)
class Fetcher:
    """A leader's view of one follower. `match` never decreases."""

    heard: int
    """The timer tick of the follower's last fetch."""
    catch_up: CatchUp
    match: int = 0
    acked_round: int = 0
    id: int = 0
    """The ID of the follower's newest fetch."""
    parked: Fetch | None = None
    """The newest fetch, while it is waiting for a response."""
    knows_leader: bool = False
    """True if the follower is assumed to know the leader, because it has fetched in this epoch and no message has been lost since then."""
    begin_at: int = 0
    """The timer tick from which BeginQuorumEpoch may be sent again."""
    served_offset: int = -1
    """The offset of the latest fetch that was answered with records."""
    announced_snapshot: int = 0
    """The last index of the snapshot that was most recently announced to the follower."""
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
