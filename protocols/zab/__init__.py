"""ZAB, ZooKeeper's atomic broadcast: a leader brings a quorum to its own history before it serves, then proposes on FIFO channels.

Sources: Junqueira, Reed & Serafini, "Zab: High-performance broadcast for primary-backup systems", DSN 2011 (sections cited below);
the election is ZooKeeper's fast leader election, the acknowledgement of NEWLEADER that of its ZAB 1.0.

Phases (V.A)
    0 election          votes by (current epoch, zxid, number), told again when a better one is heard     Looking
    1 discovery         an epoch later than any that a quorum has accepted; nobody in it holds more       Leader, Follower
    2 synchronization   every follower is brought to the leader's history: DIFF, TRUNC or SNAP            Leader, Follower
    3 broadcast         a quorum has acknowledged NEWLEADER: the history is committed, serving begins     Leader, Follower
A leader without a quorum, a follower without its leader, and whoever finds a channel broken go back to 0.

A zxid is (epoch, counter). Here it is (Entry.term, Entry.index): the counter goes on from epoch to epoch, so that log indexes are
dense; it has 64 bits of its own, and no epoch ends because its counter does. Observers are what the interface calls learners.

Where this differs from ZooKeeper. A vote is adopted only from the candidate itself, never from others that vote for it: links may be
cut one way, or not between all (election.py says more). And a leader stays while a quorum is synced: any frame of a follower's within
election_ticks counts, as in ZooKeeper's LearnerHandler.synced(). There a proposal that waits too long for its acknowledgement closes the
link all the same; here a slow disk delays commits, and ends no leadership.

Messages (messages.py, protocols/shared/reads). F: on the FIFO channel, in order: each with its link and sequence, and what was received
      message         from -> to           when                                             carries
      Notification    looking -> voters    its vote changed, and again ever more seldom;    state of the sender, round of the election;
                                           others answer one who looks; a leader invites    leader voted for or followed, with number,
                                           who does not follow it                           epoch, last_term, last_index; configuration,
                                                                                            configuration_term; stamp, echo: who hears whom
    F FollowerInfo    follower -> leader   opens a link (V.A, step f.1.1)                   accepted epoch; incarnation of the leader meant
    F LeaderInfo      leader -> followers  after fsync of the new epoch (NEWEPOCH, l.1.1)   epoch
    F AckEpoch        follower -> leader   after fsync of the accepted epoch (f.1.1)        epoch, counts; history: current, last_term,
                                                                                            last_index
    F Diff            leader -> follower   its log is a prefix of the leader's (l.2.1)      term, index of its end
    F Trunc           leader -> follower   its log ends otherwise (l.2.1)                   term, index after which all goes
    F Snap            leader -> follower   it was streamed a snapshot (l.2.1)               term, index of the snapshot's end
    F NewLeader       leader -> followers  all from before this epoch was sent (l.2.1)      epoch
    F AckNewLeader    follower -> leader   after fsync of that, then of the epoch (f.2.1)   epoch; index of the log's end
    F UpToDate        leader -> follower   a quorum has acknowledged: serve (l.2.2)         commit
    F Proposal        leader -> voters     new entries, once a turn (l.3.1); before         entries
                                           NewLeader old ones
    F Ack             voter -> leader      after fsync of the entries, once a turn (f.3.1)  index up to which all is durable
    F Commit          leader -> followers  the commit index moved (l.3.2)                   index
    F Inform          leader -> observers  entries are committed                            entries
    F HandOver        leader -> followers  somebody else leads next, without an election    to whom, in which incarnation
      Ping            leader -> followers  every heartbeat_ticks, and when reads wait       link, received; epoch; round, a new one
      Pong            follower -> leader   at once, never behind the disk                   link, received; round answered; durable
      Closed          any -> follower      it does not lead, or knows no such link          link
      ReadIndex       follower -> leader   once a turn with reads, and until answered       id of the question
      ReadIndexReply  leader -> follower   a round begun after the question is confirmed    id; index to wait for

Persistent: accepted and current epoch (Epochs), the history (the log), the snapshot that stands for its dropped part. The commit
index is not: it starts at the snapshot and is learned with UpToDate.

Reads: a leader confirms its commit index by a round of pings, sent after the read arrived, that a quorum of voters answers: whoever
answers follows its epoch and had accepted none later. No no-op is proposed, and followers ask the leader for the index. The lease
is that of Raft here: after a pong a voter accepts no later epoch for lease_ticks and a tenth, and none for as long after a restart.

Membership: changes as protocols/shared/membership has them. The configuration in force is the log's latest, from its proposal on; an
established leader has committed all that was before it, and its current epoch at a quorum shuts out leaders who have not.

Invariants (III; each rule that keeps them is one method in rules.py): at most one established leader per epoch; commits in zxid
order, the same everywhere (total order, agreement, integrity); what an earlier epoch committed comes before what a later one
proposes (primary order), and a leader proposes nothing before it has delivered that (primary integrity); the accepted epoch is
never below the current one, and whose current epoch is e holds the history that e began with.

Modules: engine (transition table, roles' beginnings) over state, election, discovery, leading, following and handover; turn says
what is done at the end of one. What it shares with other engines, fifo above all, is beside this package.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.zab.engine import Zab
from quorate.protocols.zab.messages import Epochs
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.rules import Rules

__all__ = ["Epochs", "Rules", "Zab", "ZabOptions", "zab"]

zab = core_factory(Zab, ZabOptions, Epochs)
