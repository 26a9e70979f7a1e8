"""The roles of a log shipping node. Each holds only its own state."""

from dataclasses import dataclass, field

from quorate.protocols.core import NodeId, Token
from quorate.protocols.shared.progress import CatchUp, Peer
from quorate.protocols.shared.state import LeaderRole

UNALIGNED = -1


@dataclass(slots=True)
class Replica:
    """The role of a node that follows a primary. The node may not know yet which node is the primary."""

    primary: NodeId | None = None
    aligned: int = UNALIGNED
    """The index up to which the local log is known to match the log of the current primary."""
    ack: int | None = None
    """The index that the next `Shipped` message will acknowledge. One message covers all entries received in a batch of inputs."""
    round: int = 0
    """The highest heartbeat round number seen in a `Ship` message. It never decreases from one reply to the next."""
    announced: int = 0
    """The highest commit index seen in a `Ship`."""
    acknowledged: int = 0
    """The commit index of the latest `Heartbeat`."""
    heartbeat_count: int = 0


@dataclass(slots=True)
class PendingPrimary:
    """A node that becomes the primary as soon as its generation is durable."""

    by_hand: bool
    tokens: list[Token] = field(default_factory=list)
    """The operator requests that are waiting for the promotion."""


@dataclass(slots=True)
class Retired:
    """A former primary that has handed over permanently. It repeats `TakeOver` until it learns of the next generation."""

    heir: NodeId
    notified_at: int
    token: Token | None = None
    deadline: int = 0
    """The timer tick at which the operator is notified that the successor has not taken over yet."""


@dataclass(slots=True)
class Switchover:
    """A switchover in progress. The primary accepts no new proposals until the successor has the whole log."""

    to: NodeId
    token: Token
    deadline: int
    """The timer tick at which the switchover is aborted."""
    round: int
    """The first heartbeat round after the switchover began. A reply to that round shows that the successor is alive."""


@dataclass(slots=True)
class Primary(LeaderRole):
    """The primary role. Once the entry at `first_index` is committed, all entries from earlier generations are committed too."""

    semisync: bool
    """True while commits require acknowledgements from replicas (semi-synchronous mode)."""
    heartbeat_at: int
    peers: dict[NodeId, Peer] = field(default_factory=dict)
    shipped_in: dict[NodeId, int] = field(default_factory=dict)
    """The heartbeat round number in each replica's latest acknowledgement."""
    round: int = 0
    """The last heartbeat round sent."""
    counting_due: bool = True
    """True if an acknowledgement or a sync has occurred since the commit index was last computed."""
    catch_up: CatchUp = field(default_factory=lambda: CatchUp(0, 0))
    """Tracks the replicas' lag during a fallback to the asynchronous mode. The fallback ends once the lag is shorter than the timeout."""
    waiting_since: int | None = None
    """The timer tick at which a locally durable entry started waiting for an acknowledgement."""
    reads: list[Token] = field(default_factory=list)
    switchover: Switchover | None = None


Role = Replica | PendingPrimary | Retired | Primary
