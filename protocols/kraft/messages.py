"""The messages of KRaft, which uses the wire tags 100 to 149. A tag is never reused.

The election messages (tags 1 to 5) are in protocols/shared/voting/ballots, and the read messages (13 and 14) are in protocols/shared/reads.
See KIP-595 (Fetch, BeginQuorumEpoch and EndQuorumEpoch), KIP-630 (snapshot ID and FetchSnapshot) and KIP-1166 (the high watermark in
Fetch).

An offset here is the index of the last entry that it covers. In Kafka, it is the index after that entry.
"""

from quorate.protocols.core import Message, NodeId, UrgentMessage, message


@message(100)
class Fetch(UrgentMessage):
    """A request for the records after (`offset`, `last_epoch`).

    `durable` is the offset up to which the follower's log is on disk, and `high_watermark` is the latest commit index that the follower
    knows. `round` is the latest heartbeat round that it has seen, and `room` is the number of bytes that it can accept. A fetch with the
    same `id` as an earlier one requests no further records.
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
    """A fetch response that carries the encoded records after (`offset`, `last_epoch`). A response without records acts as a heartbeat."""

    epoch: int
    id: int
    offset: int
    last_epoch: int
    high_watermark: int
    round: int
    records: bytes

    @property
    def is_urgent(self) -> bool:
        """A response without records is this engine's heartbeat."""
        return not self.records


@message(102)
class Diverging(UrgentMessage):
    """Reports that the leader's log does not contain (`offset`, `last_epoch`).

    `end_offset` is the last position at which the logs might match. It is the end of the epoch `diverging_epoch` in the leader's log.
    """

    epoch: int
    id: int
    offset: int
    last_epoch: int
    diverging_epoch: int
    end_offset: int
    round: int


@message(103)
class SnapshotId(UrgentMessage):
    """Reports that the requested records have been compacted, and names the snapshot that replaces them. That snapshot ends at `index`."""

    epoch: int
    id: int
    snapshot: str
    index: int
    round: int


@message(104)
class FetchSnapshot(UrgentMessage):
    """A request to transfer the named snapshot. If a newer snapshot has replaced it, the leader sends the newer one."""

    epoch: int
    snapshot: str


@message(105)
class BeginQuorumEpoch(UrgentMessage):
    """Announces the leader of an epoch and tells the receiver to fetch from it. The first fetch is the acknowledgement."""

    epoch: int


@message(106)
class EndQuorumEpoch(UrgentMessage):
    """Announces that the leader is resigning or transferring leadership. The first node in `preferred` starts an election immediately."""

    epoch: int
    preferred: tuple[NodeId, ...]


@message(107)
class Fenced(UrgentMessage):
    """Rejects a fetch that reached a node other than the leader, or a message whose epoch is stale. `epoch` is the sender's
    current epoch.
    """

    epoch: int
