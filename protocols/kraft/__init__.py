"""KRaft: Raft by pull. The elected leader of an epoch answers its followers' fetches; what a majority has fetched is committed.

Sources: KIP-595 (the protocol), KIP-630 (snapshots), KIP-853 (membership), KIP-996 (pre-vote), KIP-1166 (high watermark in Fetch);
for what Raft has too, Ongaro's thesis. Kafka's words: epoch is the term, high watermark the commit index, end offset the log's last
index, voters and observers the voters and learners; the shared parts of protocols/shared/voting keep Raft's.

Phases of an epoch
    pre-vote      would a majority vote for me? with the current epoch      PreCandidate, in the old epoch (KIP-996)
    vote          one vote per voter and epoch                              Candidate, epoch + 1; leads once its own vote is durable
    begin         a no-op opens the epoch (the leader-change record);       Leader: nothing commits by counting before that one
                  BeginQuorumEpoch until everybody fetches
    fetching      parked until there is news; records, divergence,          Leader and followers
                  or a snapshot's id
    end           a majority stopped fetching, the leader is removed        EndQuorumEpoch names who holds the most; that one
                  or hands over                                             asks for votes at once

Messages (messages.py, shared/voting/ballots, shared/reads). All but those of reads carry the sender's epoch, votes as their term
    message           from -> to              when                                            carries
    PreVote           precandidate -> voters  no leader is heard any more                     last_index, last_term, priority
    PreVoteReply      any -> precandidate     at once; binds nobody                           asked: the question's epoch; granted
    Vote              candidate -> voters     after fsync of its epoch, own vote and log      last_index, last_term, hand_over
    VoteReply         any -> candidate        after fsync of the vote                         granted
    BeginQuorumEpoch  leader -> member        elected; again to whoever does not fetch        -
    Fetch             follower -> leader      the one before was answered; again, with the    id; offset, last_epoch: the log's end; durable
                                              same id, when more is durable                   part of it; high_watermark and round known;
                                                                                              room in bytes
    Fetched           leader -> follower      there is news: records, high watermark, round   id; records after offset, last_epoch;
                                                                                              high_watermark, round
    Diverging         leader -> follower      the follower's last entry is not the leader's   id, offset, last_epoch; diverging_epoch,
                                                                                              end_offset: where the logs may meet; round
    SnapshotId        leader -> follower      what follows that entry is gone                 id; snapshot in its place, index of its end;
                                                                                              round
    FetchSnapshot     follower -> leader      in answer: let the runtime transfer it          snapshot
    EndQuorumEpoch    leader -> voters        it resigns; or, to one alone, hands over        preferred successors, who holds the most first
    Fenced            any -> any              it does not lead, or the other's epoch is over  -
    ReadIndex         follower -> leader      once a turn with reads, and until answered      id of the question
    ReadIndexReply    leader -> follower      a round begun after the question is confirmed   id; index to wait for

Where this differs from KIP-595. There the offset that a follower fetches from is its acknowledgement, so that it cannot ask for more
before what it has is durable, and the link rests while the disk works. Here a fetch carries both, the log's end and the durable
offset: records flow while the disk works, and the durable offset alone is counted. A fetch that is repeated with the same id tells
a new durable offset and asks for nothing more, so nothing is sent twice. A fetch is parked until the leader's next round, not each
for a wait of its own: the round's number, which comes back with the next fetch, is the proof that reads and the lease need.

Persistent: epoch and vote (HardState), the log, the snapshot that stands for its dropped part. The high watermark is not: it starts at
the snapshot and is learned from the leader.

Invariants: epochs and the high watermark never fall; one leader per epoch; a majority has reached the high watermark; the log begins
after a snapshot; what is committed at an offset is the same everywhere. Every rule that keeps them is one method, of rules.py or
protocols/shared/voting/rules.py.

Modules: engine (the transition table) over leading and fetching, which move entries; all else is shared with Raft (shared/voting).
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.kraft.engine import KRaft
from quorate.protocols.kraft.options import KRaftOptions
from quorate.protocols.kraft.rules import Rules
from quorate.protocols.shared.voting.ballots import HardState

__all__ = ["HardState", "KRaft", "KRaftOptions", "Rules", "kraft"]

kraft = core_factory(KRaft, KRaftOptions, HardState)
