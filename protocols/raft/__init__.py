"""Raft: a majority elects a leader for each term. The leader replicates its log and commits the entries that a majority has stored.

Sources: Ongaro & Ousterhout 2014 (figure 2), and Ongaro's thesis, to which all section numbers refer.

Phases of a term

    pre-vote      check whether a majority would grant its vote (9.6)  PreCandidate, in the old term
    vote          one vote per voter and term (3.4, 3.6)               Candidate, in term + 1; wins only after its own vote is durable
    no-op         start the term and commit inherited entries          Leader (3.6.2, 6.4)
    replication   probe, then pipeline appends or send a snapshot      Leader (3.5, 10.2.1, 5)
    end           the leader loses its quorum (6.2), sees a higher term, is removed (4.2.2) or transfers leadership (3.10)

Messages (messages.py, protocols/shared/voting/ballots, protocols/shared/reads). All except the read messages carry the sender's term.
    message         from -> to              when                                             carries
    PreVote         precandidate -> voters  the leader has gone silent                       last_index, last_term, priority
    PreVoteReply    any -> precandidate     immediately; it is not binding                   asked: the term of the request; granted
    Vote            candidate -> voters     after fsync of its term, own vote and log        last_index, last_term, hand_over
    VoteReply       any -> candidate        after fsync of the vote                          granted
    Append          leader -> all           once per turn with new entries; one at a time    previous_index, previous_term, entries;
                                            while probing; empty to request another ack      commit, round
    Appended        follower -> leader      once per turn, after fsync of the entries        match: the last matching index; round
    Rejected        follower -> leader      the logs do not match at the previous index      previous_index; conflict_term,
                                                                                             conflict_index; round
    Heartbeat       leader -> all           every heartbeat_ticks, and when reads wait       a new round; commit
    HeartbeatReply  follower -> leader      immediately, without waiting for the disk        round; last: reveals lost appends
    Commit          leader -> follower      no append carries the new commit index           index; it has no reply
    TimeoutNow      leader -> voter         leadership transfer: start an election now       -
    ReadIndex       follower -> leader      once per turn with reads; retried until a reply  id of the request
    ReadIndexReply  leader -> follower      a round sent after the request is confirmed      id; the index to wait for

Persistent state: the term and vote (HardState), the log, and the snapshot that replaces its compacted prefix. The commit index is not
persisted. It starts at the snapshot and is learned from the leader.

Invariants (figure 3.2): there is at most one leader per term; a leader never overwrites its own log; logs that agree on (index, term) are
identical up to that index; a leader's log contains every committed entry; all nodes apply the same entry at each index. Each rule that
maintains them is one method in rules.py.

Modules: engine contains the transition table, and leading and following replicate entries. Everything else is shared with KRaft
(shared/voting).
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.raft.engine import Raft
from quorate.protocols.raft.messages import HardState
from quorate.protocols.raft.options import RaftOptions
from quorate.protocols.raft.rules import Rules

__all__ = ["HardState", "Raft", "RaftOptions", "Rules", "raft"]

raft = core_factory(Raft, RaftOptions, HardState)
