"""The messages and the hard state of ZAB, which uses the wire tags 50 to 79. A tag is never reused.

Messages that start with `link, sequence, received` are sent on FIFO channels (protocols/shared/fifo), where `received` acknowledges the
other direction. See Junqueira, Reed & Serafini, DSN 2011, section V. The election is ZooKeeper's fast leader election.
"""

from dataclasses import field

from quorate.protocols.core import Message, NodeId, UrgentMessage, message
from quorate.protocols.core.values import OPTIONAL_TRAILING

LOOKING, FOLLOWING, LEADING = 0, 1, 2
"""The roles that a node can report in a `Notification`."""


@message(50)
class Epochs(Message):
    """The hard state. `accepted` is the last epoch that this node accepted. `current` is the last epoch in which the node synchronized its
    history with the leader.
    """

    accepted: int
    current: int


# --- election ---


@message(51)
class Notification(UrgentMessage):
    """Announces the sender's vote or, if the sender is not in an election, the leader that it follows.

    `stamp` is a timestamp from the sender's clock, and `echo` is the last timestamp that the sender received from the recipient.
    """

    state: int
    round: int
    leader: NodeId
    epoch: int
    last_term: int
    last_index: int
    number: int
    configuration: int
    """The index of the sender's newest configuration."""
    stamp: int
    echo: int
    configuration_term: int = field(default=0, metadata=OPTIONAL_TRAILING)
    """The epoch in which the sender's newest configuration was proposed (`Configuration.term`)."""


# --- discovery ---


@message(52)
class FollowerInfo(UrgentMessage):
    """Opens a FIFO channel to the given `incarnation` of the leader, and reports the follower's accepted epoch."""

    link: int
    sequence: int
    received: int
    incarnation: int
    accepted: int


@message(53)
class LeaderInfo(UrgentMessage):
    """Proposes a new epoch, which is later than any epoch that a quorum has accepted."""

    link: int
    sequence: int
    received: int
    epoch: int


@message(54)
class AckEpoch(UrgentMessage):
    """Acknowledges an epoch and reports the follower's history. `counts` is False if the follower had already accepted the same epoch from
    another leader.
    """

    link: int
    sequence: int
    received: int
    epoch: int
    counts: bool
    current: int
    last_term: int
    last_index: int


# --- synchronization ---


@message(55)
class Diff(Message):
    """Confirms that the follower's last entry, (term, index), matches the leader's log. The later entries follow as proposals."""

    link: int
    sequence: int
    received: int
    term: int
    index: int


@message(56)
class Trunc(Message):
    """Tells the follower to truncate its log after (term, index). The later entries follow as proposals."""

    link: int
    sequence: int
    received: int
    term: int
    index: int


@message(57)
class Snap(Message):
    """Reports that the snapshot ending at (term, index) has been streamed to the follower. The later entries follow as proposals."""

    link: int
    sequence: int
    received: int
    term: int
    index: int


@message(58)
class NewLeader(Message):
    """Marks the end of the entries from earlier epochs. The follower makes them durable, and then makes this epoch its current one."""

    link: int
    sequence: int
    received: int
    epoch: int


@message(59)
class AckNewLeader(UrgentMessage):
    """Acknowledges that the follower has durably made this epoch its current one, and that its log is durable up to `index`."""

    link: int
    sequence: int
    received: int
    epoch: int
    index: int


@message(60)
class UpToDate(Message):
    """Tells the follower to start serving, because a quorum has the epoch's history. The log is committed up to `commit`."""

    link: int
    sequence: int
    received: int
    commit: int


# --- broadcast ---


@message(61)
class Proposal(Message):
    """Carries the encoded entries that follow the entries sent earlier on the same channel."""

    link: int
    sequence: int
    received: int
    entries: bytes


@message(62)
class Ack(UrgentMessage):
    """Acknowledges that all proposals up to `index` are durable on the follower."""

    link: int
    sequence: int
    received: int
    index: int


@message(63)
class Commit(Message):
    """Announces that the log is committed up to `index`. The leader has already sent all of those entries."""

    link: int
    sequence: int
    received: int
    index: int


@message(64)
class Inform(Message):
    """Carries committed entries to an observer."""

    link: int
    sequence: int
    received: int
    entries: bytes


@message(65)
class HandOver(Message):
    """Names the next leader and its incarnation. The receiver follows that node immediately, or becomes the leader if it is that node.

    The sender has dropped its lease.
    """

    link: int
    sequence: int
    received: int
    to: NodeId
    incarnation: int


# --- liveness: not sequenced, and never delayed by a gap or by the disk ---


@message(66, is_heartbeat=True)
class Ping(Message):
    """The leader's heartbeat. Each ping has a higher `round` number. A reply proves that the receiver was still following the leader after
    the ping was sent.
    """

    link: int
    received: int
    epoch: int
    round: int


@message(67, is_heartbeat=True)
class Pong(Message):
    """The reply to a ping. `durable` is the index up to which the follower has the leader's history on disk.

    If `round` is 0, the message does not answer a ping and only acknowledges frames of the FIFO channel.
    """

    link: int
    received: int
    round: int
    durable: int


@message(68)
class Closed(UrgentMessage):
    """Reports that the connection numbered `link` is unknown or has been closed."""

    link: int
