"""KRaft: pull-based Raft. The elected leader of an epoch serves its followers' fetches, and commits what a majority has fetched.

Sources: KIP-595 (the protocol), KIP-630 (snapshots), KIP-853 (membership), KIP-996 (pre-vote), KIP-1166 (high watermark in Fetch), and
Ongaro's thesis for everything that KRaft shares with Raft. In Kafka's terminology, the epoch is the term, the high watermark is the commit
index, the end offset is the last index of the log, and observers are learners. The shared code in protocols/shared/voting uses Raft's
terms.

An epoch has the following phases:

1. Pre-vote (KIP-996). A `PreCandidate` checks whether a majority would vote for it. The epoch does not change yet.
2. Vote. A `Candidate` requests votes in the next epoch, and each voter grants one vote per epoch. The candidate can win only after its own
   vote is durable.
3. Begin. The new `Leader` appends a no-op, which is Kafka's leader-change record. No earlier entry is committed by counting replicas. The
   leader repeats `BeginQuorumEpoch` until all members are fetching.
4. Fetching. The leader parks (holds) each fetch until it can return records, a divergence or a snapshot ID.
5. End. The epoch ends when a majority has stopped fetching, or when the leader is removed or transfers leadership. `EndQuorumEpoch` names
   the most up-to-date voter, which requests votes immediately.

Messages (messages.py, shared/voting/ballots.py, shared/reads.py). All except the read messages carry the sender's `epoch` or `term`.
The leader confirms its leadership in numbered heartbeat rounds. The field `round` holds that number, and fetches echo it.
    PreVote (pre-candidate -> voters)
        Sent when the leader has gone silent. It carries the sender's `last_index`, `last_term` and `priority`.
    PreVoteReply (any node -> pre-candidate)
        Sent immediately, and not binding. `granted` is the answer, and `asked` is the epoch of the request.
    Vote (candidate -> voters)
        Sent once the candidate's epoch, own vote and log are durable. It carries `last_index` and `last_term`. `hand_over` is True during a
        leadership transfer.
    VoteReply (any node -> candidate)
        Sent once the vote is durable. `granted` is the answer.
    BeginQuorumEpoch (leader -> member)
        Sent after the election, and repeated until the member fetches.
    Fetch (follower -> leader)
        Requests the records after (`offset`, `last_epoch`), which is the end of the follower's log. It also carries the `durable` offset,
        the latest `high_watermark` and `round` that the follower knows, and the number of bytes that it can accept (`room`). A fetch is
        sent after each response, and is repeated with the same `id` when the durable offset advances.
    Fetched (leader -> follower)
        Responds to fetch `id` when there are new `records` after (`offset`, `last_epoch`), a new `high_watermark` or a new `round`.
    Diverging (leader -> follower)
        Responds to fetch `id` when the leader's log does not contain (`offset`, `last_epoch`). It carries `round` and the last position at
        which the logs might match (`diverging_epoch`, `end_offset`).
    SnapshotId (leader -> follower)
        Responds to fetch `id` when the requested records have been compacted. It carries the ID of the `snapshot`, the snapshot's last
        `index`, and `round`.
    FetchSnapshot (follower -> leader)
        Asks the leader to start transferring the announced `snapshot`.
    EndQuorumEpoch (leader -> voters)
        Sent to all voters when the leader resigns, or to the target of a leadership transfer. `preferred` lists the successors, with the
        most up-to-date one first.
    Fenced (any node -> any node)
        Rejects a message that has a stale epoch, or a fetch that reached a node other than the leader.
    ReadIndex (follower -> leader)
        Requests one read index for a batch of reads, and is retried until the leader replies. `id` identifies the request.
    ReadIndexReply (leader -> follower)
        Sent once a quorum confirms a round that started after request `id` arrived. The reads must wait for `index`.

This engine differs from KIP-595. In Kafka, the offset that a follower fetches from is also its acknowledgement. A Kafka follower therefore
cannot request more records until its data is durable, so the link is idle while the disk is busy. Here a fetch carries both the end of the
log and the durable offset. Records keep flowing during a sync, and only the durable offset counts towards commitment. A fetch that is
repeated with the same ID only reports a new durable offset, so nothing is sent twice. Fetches are parked until the leader's next heartbeat
round, and have no timeouts of their own. The round number comes back with the next fetch, and provides the proof of leadership that reads
and the lease need.

Persistent state: the epoch and vote (HardState), the log, and the snapshot that replaces its compacted prefix. The high watermark is not
persisted. It starts at the snapshot and is learned from the leader.

Invariants: epochs and the high watermark never decrease; there is one leader per epoch; a majority has reached the high watermark; the log
begins after a snapshot; all nodes commit the same entry at each offset. Each rule that maintains them is one method in rules.py or
protocols/shared/voting/rules.py.

engine.py contains the transition table. leading.py and fetching.py replicate entries. All other code is shared with Raft and is in
protocols/shared/voting.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.kraft.engine import KRaft
from quorate.protocols.kraft.options import KRaftOptions
from quorate.protocols.kraft.rules import Rules
from quorate.protocols.shared.voting.ballots import HardState

__all__ = ["HardState", "KRaft", "KRaftOptions", "Rules", "kraft"]

kraft = core_factory(KRaft, KRaftOptions, HardState)
