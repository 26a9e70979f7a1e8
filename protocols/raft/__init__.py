"""Raft: a majority elects a leader for each term. The leader replicates its log and commits the entries that a majority has stored.

Sources: Ongaro & Ousterhout 2014 (figure 2), and Ongaro's thesis, to which all section numbers refer.

A term has the following phases:

1. Pre-vote (9.6). A `PreCandidate` checks whether a majority would vote for it. The term does not change yet.
2. Vote (3.4, 3.6). A `Candidate` requests votes in the next term, and each voter grants one vote per term. The candidate can win only after
   its own vote is durable.
3. No-op (3.6.2, 6.4). The new `Leader` appends a no-op, which commits the entries that it inherited from earlier terms.
4. Replication (3.5, 10.2.1, 5). The leader finds where each follower's log matches its own, and then pipelines appends or sends a snapshot.
5. End. The leader steps down when it loses its quorum (6.2), sees a higher term, is removed (4.2.2) or transfers leadership (3.10).

Messages (messages.py, shared/voting/ballots.py, shared/reads.py). All except the read messages carry the sender's `term`.
Heartbeats are sent in numbered rounds. The field `round` holds that number, and replies echo it.
    PreVote (pre-candidate -> voters)
        Sent when the leader has gone silent. It carries the sender's `last_index`, `last_term` and `priority`.
    PreVoteReply (any node -> pre-candidate)
        Sent immediately, and not binding. `granted` is the answer, and `asked` is the term of the request.
    Vote (candidate -> voters)
        Sent once the candidate's term, own vote and log are durable. It carries `last_index` and `last_term`. `hand_over` is True during a
        leadership transfer.
    VoteReply (any node -> candidate)
        Sent once the vote is durable. `granted` is the answer.
    Append (leader -> followers)
        Carries the `entries` that follow (`previous_index`, `previous_term`), the commit index `commit`, and `round`. New entries are sent
        once per batch of inputs. Only one append is in flight while the leader is probing a follower's log. An empty append requests
        another acknowledgement.
    Appended (follower -> leader)
        Sent once per batch of inputs, after the entries are durable. It carries `round` and the last matching index, `match`.
    Rejected (follower -> leader)
        Reports that the logs differ at `previous_index`. It carries `round` and the hints `conflict_term` and `conflict_index`.
    Heartbeat (leader -> followers)
        Sent every `heartbeat_ticks`, and whenever reads are waiting. It starts a new `round` and carries `commit`.
        An idle group uses `idle_heartbeat_ticks` instead, if that option is set.
    HeartbeatReply (follower -> leader)
        Sent without waiting for the disk. It carries `round` and the follower's last index, `last`, which reveals lost appends.
    Commit (leader -> follower)
        Announces a new commit `index` when there is no append to carry it. It has no reply.
    TimeoutNow (leader -> voter)
        Tells the target of a leadership transfer to start an election immediately.
    ReadIndex (follower -> leader)
        Requests one read index for a batch of reads, and is retried until the leader replies. `id` identifies the request.
    ReadIndexReply (leader -> follower)
        Sent once a quorum confirms a heartbeat that was sent after request `id` arrived. The reads must wait for `index`.

Persistent state: the term and vote (HardState), the log, and the snapshot that replaces its compacted prefix. The commit index is not
persisted. It starts at the snapshot and is learned from the leader.

Invariants (figure 3.2): there is at most one leader per term; a leader never overwrites its own log; logs that agree on (index, term) are
identical up to that index; a leader's log contains every committed entry; all nodes apply the same entry at each index. Each rule that
maintains them is one method in rules.py.

engine.py contains the transition table. leading.py and following.py replicate entries. All other code is shared with KRaft and is in
protocols/shared/voting.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.raft.engine import Raft
from quorate.protocols.raft.options import RaftOptions
from quorate.protocols.raft.rules import Rules
from quorate.protocols.shared.voting.ballots import HardState

__all__ = ["HardState", "Raft", "RaftOptions", "Rules", "raft"]

raft = core_factory(Raft, RaftOptions, HardState)
