"""Raft: a leader, elected by a majority for a term, appends to everybody's log and commits what a majority holds.

Sources: Ongaro & Ousterhout 2014 (figure 2); Ongaro's thesis, whose section numbers are cited everywhere.

Phases of a term
    pre-vote      would a majority vote for me? (9.6)          PreCandidate, in the old term
    vote          one vote per voter and term (3.4, 3.6)       Candidate, term + 1; leads once its own vote is durable too
    no-op         opens the term, commits what was inherited   Leader (3.6.2, 6.4)
    replication   probe, then pipeline, or snapshot            Leader (3.5, 10.2.1, 5)
    end           no quorum answers (6.2), a higher term is heard, the leader is removed (4.2.2) or hands over (3.10)

Messages (messages.py, protocols/shared/voting/ballots, protocols/shared/reads). All but those of reads carry the sender's term
    message         from -> to              when                                               carries
    PreVote         precandidate -> voters  no leader is heard any more                        last_index, last_term, priority
    PreVoteReply    any -> precandidate     at once; binds nobody                              asked: the question's term; granted
    Vote            candidate -> voters     after fsync of its term, own vote and log          last_index, last_term, hand_over
    VoteReply       any -> candidate        after fsync of the vote                            granted
    Append          leader -> all           new entries, once a turn; one at a time while      previous_index, previous_term, entries;
                                            probing; empty to ask again                        commit, round
    Appended        follower -> leader      after fsync of the entries, once a turn            match: equal up to there; round
    Rejected        follower -> leader      the logs do not meet there                         previous_index; conflict_term,
                                                                                               conflict_index; round
    Heartbeat       leader -> all           every heartbeat_ticks, and when reads wait         round, a new one; commit
    HeartbeatReply  follower -> leader      at once, never behind the disk                     round answered; last: reveals lost appends
    Commit          leader -> follower      no append carries the new commit index             index; never answered
    TimeoutNow      leader -> voter         hand-over: start an election at once               -
    ReadIndex       follower -> leader      once a turn with reads, and until answered         id of the question
    ReadIndexReply  leader -> follower      a round begun after the question is confirmed      id; index to wait for

Persistent: term and vote (HardState), the log, the snapshot that stands for its dropped part. The commit index is not:
it starts at the snapshot and is learned from the leader.

Invariants: at most one leader per term; a leader never overwrites its own log; logs that agree on (index, term) agree up to
there; a leader's log holds every committed entry; what is applied at an index is the same everywhere (figure 3.2).
Every rule that keeps them is one method in rules.py.

Modules: engine (the transition table) over leading and following, which move entries; all else is shared with KRaft (shared/voting).
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.raft.engine import Raft
from quorate.protocols.raft.messages import HardState
from quorate.protocols.raft.options import RaftOptions
from quorate.protocols.raft.rules import Rules

__all__ = ["HardState", "Raft", "RaftOptions", "Rules", "raft"]

raft = core_factory(Raft, RaftOptions, HardState)
