"""The messages of KRaft, which uses the wire tags 100 to 149. A tag is never reused.

The election messages (tags 1 to 5) are in protocols/shared/voting/ballots, and the read messages (13 and 14) are in protocols/shared/reads.
See KIP-595 (Fetch, BeginQuorumEpoch and EndQuorumEpoch), KIP-630 (snapshot ID and FetchSnapshot) and KIP-1166 (the high watermark in
Fetch).

An offset here is the index of the last entry that it covers. In Kafka, it is the index after that entry.
"""

from quorate.protocols.core import Message, NodeId, message


@message(100)
class Fetch(Message):
    """A request for the records after (`offset`, `last_epoch`).

    The follower's log is on disk up to `durable`, and is known to be committed up to `high_watermark`. The follower has seen heartbeat
    round `round` and can accept `room` bytes. A fetch that repeats an `id` requests no further records.
    """

    epoch: int
    id: int
    offset: int
    last_epoch: int
    durable: int
    high_watermark: int
    round: int
    room: int


@message(101)
class Fetched(Message):
    """The packed records that follow (`offset`, `last_epoch`). A response without records acts as a heartbeat."""

    epoch: int
    id: int
    offset: int
    last_epoch: int
    high_watermark: int
    round: int
    records: bytes


@message(102)
class Diverging(Message):
    """Reports that the leader's log does not contain (`offset`, `last_epoch`).

    The last position at which the logs may match is `end_offset`, where `diverging_epoch` ends in the leader's log.
    """

    epoch: int
    id: int
    offset: int
    last_epoch: int
    diverging_epoch: int
    end_offset: int
    round: int


@message(103)
class SnapshotId(Message):
    """Reports that the requested records have been compacted into this snapshot, which ends at `index`."""

    epoch: int
    id: int
    snapshot: str
    index: int
    round: int


@message(104)
class FetchSnapshot(Message):
    """A request to transfer this snapshot, or the one that has replaced it."""

    epoch: int
    snapshot: str


@message(105)
class BeginQuorumEpoch(Message):
    """Announces the leader of an epoch and tells the receiver to fetch from it. The first fetch is the acknowledgement."""

    epoch: int


@message(106)
class EndQuorumEpoch(Message):
    """Announces that the leader is resigning or transferring leadership. The first node in `preferred` starts an election immediately."""

    epoch: int
    preferred: tuple[NodeId, ...]


@message(107)
class Fenced(Message):
    """Rejects a fetch that reached a node other than the leader, or a message whose epoch is stale. `epoch` is the sender's
    current epoch.
    """

    epoch: int
