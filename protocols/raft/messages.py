"""The messages of Raft, which uses the wire tags 1 to 49. A tag is never reused.

The election messages (tags 1 to 5) are in protocols/shared/voting/ballots, and the read messages (13 and 14) are in protocols/shared/reads.
See Ongaro & Ousterhout 2014, figure 2, and Ongaro's thesis, section 3.10 (TimeoutNow).
"""

from quorate.protocols.core import Message, UrgentMessage, message


@message(6)
class Append(Message):
    """The AppendEntries request. It carries the leader's commit index and the encoded entries that follow (`previous_index`,
    `previous_term`).
    """

    term: int
    previous_index: int
    previous_term: int
    commit: int
    round: int
    entries: bytes


@message(7)
class Appended(UrgentMessage):
    """Acknowledges that the follower's log is durable and matches the leader's log up to `match`. `round` is the latest heartbeat round
    that the follower has seen.
    """

    term: int
    match: int
    round: int


@message(8)
class Rejected(UrgentMessage):
    """Reports that the follower's log does not match at `previous_index`.

    `conflict_term` is the follower's term at that index, or 0 if its log is shorter. `conflict_index` is the first index of that term.
    """

    term: int
    previous_index: int
    conflict_term: int
    conflict_index: int
    round: int


@message(9, is_heartbeat=True)
class Heartbeat(Message):
    """The leader's heartbeat. `commit` never exceeds what the receiver has acknowledged, so the receiver can adopt it without checking its
    log.
    """

    term: int
    commit: int
    round: int


@message(10, is_heartbeat=True)
class HeartbeatReply(Message):
    """The reply to a heartbeat. `last` is the follower's last index, durable or not. The leader uses it only to detect lost appends."""

    term: int
    round: int
    last: int


@message(11)
class Commit(UrgentMessage):
    """Announces that the acknowledged entries up to `index` are committed. It has no reply, because the next heartbeat repeats
    the index.
    """

    term: int
    index: int


@message(12)
class TimeoutNow(UrgentMessage):
    """Tells the target of a leadership transfer to start an election immediately."""

    term: int
