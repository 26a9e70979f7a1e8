"""The roles of a ZAB node. Each role holds only its own state, so a follower cannot have votes, for example."""

from dataclasses import dataclass, field

from quorate.protocols.core import NodeId
from quorate.protocols.shared.fifo import Channel
from quorate.protocols.shared.leadership import Leadership
from quorate.protocols.shared.progress import CatchUp, SnapshotTransfer
from quorate.protocols.zab.messages import AckEpoch, Notification

DISCOVERY, SYNC, BROADCAST = "discovery", "synchronization", "broadcast"
"""Phases 1 to 3 of the paper. Phase 0 is the `Looking` role."""


@dataclass(frozen=True, slots=True)
class Ballot:
    """A vote for a candidate, with the end of that candidate's history. `number` is the candidate's member ID, or 0 in an empty vote."""

    epoch: int = 0
    last_term: int = 0
    last_index: int = 0
    number: int = 0
    leader: NodeId = ""


@dataclass(slots=True)
class Looking:
    ballot: Ballot
    votes: dict[NodeId, Ballot] = field(default_factory=dict)
    """The votes of this round, including this node's own."""
    settled: dict[NodeId, Notification] = field(default_factory=dict)
    """The latest notification from each node that is already a follower or a leader."""
    since: int = 0
    """The timer tick at which this node entered the election."""
    decide_at: int | None = None
    """The timer tick at which the election is decided, unless a better vote arrives first. The tick is set once a quorum agrees with this
    node's vote.
    """
    give_up_at: int = 0
    """The timer tick at which this node abandons the candidate that it votes for."""
    notify_at: int = 0
    interval: int = 0


@dataclass(slots=True)
class Follower:
    leader: NodeId
    channel: Channel
    heard: int
    """The timer tick of the leader's last message on this connection."""
    phase: str = DISCOVERY
    epoch: int = 0
    """The leader's epoch, once it has been accepted."""
    held_epoch: int = 0
    """The epoch that this node will accept once a previous leader's lease has expired, or 0 if it is not waiting."""
    aligned: bool = False
    """True if the local log is known to be a prefix of the leader's history."""
    installed_snapshot: int = 0
    """The last index of the snapshot that was installed on this connection."""
    ack_due: bool = False
    new_leader_due: bool = False


@dataclass(slots=True)
class Peer:
    """A leader's view of one member. The member's acknowledgements in this epoch remain valid when it reconnects."""

    catch_up: CatchUp
    heard: int | None = None
    """The timer tick of the member's last message on the current connection, or None if it is not connected."""
    channel: Channel | None = None
    accepted: int = 0
    info: AckEpoch | None = None
    """The history that the member reported. The leader uses it to decide how to synchronize the member."""
    next: int = 0
    """The next index to send to the member, or 0 until the leader has determined where the two logs match."""
    sent_new_leader: bool = False
    sent_up_to_date: bool = False
    match: int = 0
    acked_epoch: bool = False
    acked_new_leader: bool = False
    acked_round: int = 0
    commit_sent: int = 0
    transfer: SnapshotTransfer = field(default_factory=SnapshotTransfer)

    @property
    def state(self) -> str:
        if self.channel is None:
            return "away"
        if self.transfer.index:
            return "snapshot"
        return BROADCAST if self.sent_up_to_date else SYNC if self.next else DISCOVERY


@dataclass(slots=True)
class Leader(Leadership):
    """The leader role. From the synchronization phase on, `first_index` is the first index of its epoch."""

    since: int = field(kw_only=True)
    """The timer tick at which this node was elected."""
    phase: str = DISCOVERY
    epoch: int = 0
    sent_epoch: bool = False
    peers: dict[NodeId, Peer] = field(default_factory=dict)
    counting_due: bool = False


Role = Looking | Follower | Leader
