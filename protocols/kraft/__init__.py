"""KRaft: pull-based Raft. The elected leader of an epoch serves its followers' fetches, and commits what a majority has fetched.

Sources: KIP-595 (the protocol), KIP-630 (snapshots), KIP-853 (membership), KIP-996 (pre-vote), KIP-1166 (high watermark in Fetch), and
Ongaro's thesis for everything that KRaft shares with Raft. In Kafka's terminology, the epoch is the term, the high watermark is the commit
index, the end offset is the last index of the log, and observers are learners. The shared code in protocols/shared/voting uses Raft's
terms.

Phases of an epoch

    pre-vote      check whether a majority would grant its vote             PreCandidate, in the old epoch (KIP-996)
    vote          one vote per voter and epoch                              Candidate, in epoch + 1; wins after its own vote is durable
    begin         a no-op (the leader-change record) starts the epoch;      Leader; no earlier entry is committed by counting
                  BeginQuorumEpoch is repeated until all members fetch
    fetching      a fetch is parked until there is something to return:     Leader and followers
                  records, a divergence or a snapshot ID
    end           a majority has stopped fetching, or the leader is         EndQuorumEpoch names the most up-to-date voter,
                  removed or transfers leadership                           which requests votes immediately

Messages (messages.py, shared/voting/ballots, shared/reads). All except the read messages carry the sender's epoch, in votes as the term.
    message           from -> to              when                                        carries
    PreVote           precandidate -> voters  the leader has gone silent                  last_index, last_term, priority
    PreVoteReply      any -> precandidate     immediately; it is not binding              asked: the epoch of the request; granted
    Vote              candidate -> voters     after fsync of its epoch, own vote and log  last_index, last_term, hand_over
    VoteReply         any -> candidate        after fsync of the vote                     granted
    BeginQuorumEpoch  leader -> member        on election; repeated until it fetches      -
    Fetch             follower -> leader      after the previous response; repeated with  id; offset, last_epoch: the end of the log;
                                              the same id when more is durable            durable offset; the known high_watermark and
                                                                                          round; room in bytes
    Fetched           leader -> follower      there are new records, a new high           id; the records after offset, last_epoch;
                                              watermark or a new round                    high_watermark, round
    Diverging         leader -> follower      the follower's last entry is not in the     id, offset, last_epoch; diverging_epoch,
                                              leader's log                                end_offset: where the logs may match; round
    SnapshotId        leader -> follower      the requested entries were compacted        id; the snapshot and its last index; round
    FetchSnapshot     follower -> leader      in response, to start the transfer          snapshot
    EndQuorumEpoch    leader -> voters        on resigning, or to a transfer's target     preferred successors, most up to date first
    Fenced            any -> any              the sender is not the leader, or the        -
                                              receiver's epoch is stale
    ReadIndex         follower -> leader      once per turn with reads, with retries      id of the request
    ReadIndexReply    leader -> follower      a round after the request is confirmed      id; the index to wait for

Differences from KIP-595: in Kafka, the offset that a follower fetches from is also its acknowledgement. A follower cannot request more
until its data is durable, so the link is idle while the disk is busy. Here a fetch carries both the end of the log and the durable offset.
Records keep flowing during a sync, and only the durable offset counts towards commitment. A fetch that is repeated with the same ID only
reports a new durable offset, so nothing is sent twice. Fetches are parked until the leader's next round instead of having individual
timeouts. The round number comes back with the next fetch, and provides the proof of leadership that reads and the lease need.

Persistent state: the epoch and vote (HardState), the log, and the snapshot that replaces its compacted prefix. The high watermark is not
persisted. It starts at the snapshot and is learned from the leader.

Invariants: epochs and the high watermark never decrease; there is one leader per epoch; a majority has reached the high watermark; the log
begins after a snapshot; all nodes commit the same entry at each offset. Each rule that maintains them is one method in rules.py or
protocols/shared/voting/rules.py.

Modules: engine contains the transition table, and leading and fetching replicate entries. Everything else is shared with Raft
(shared/voting).
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.kraft.engine import KRaft
from quorate.protocols.kraft.options import KRaftOptions
from quorate.protocols.kraft.rules import Rules
from quorate.protocols.shared.voting.ballots import HardState

__all__ = ["HardState", "KRaft", "KRaftOptions", "Rules", "kraft"]

kraft = core_factory(KRaft, KRaftOptions, HardState)
