"""ZAB, ZooKeeper's atomic broadcast: a leader synchronizes a quorum with its own history, and then sends proposals over FIFO channels.

Sources: Junqueira, Reed & Serafini, "Zab: High-performance broadcast for primary-backup systems", DSN 2011, to which the section numbers
refer. The election is ZooKeeper's fast leader election, and the acknowledgement of NEWLEADER follows its ZAB 1.0.

Phases (V.A)

    0 election          votes compare by (current epoch, zxid, number); a node announces each better vote     Looking
    1 discovery         choose an epoch above any that a quorum has accepted; no member of it may be ahead    Leader, Follower
    2 synchronization   bring each follower to the leader's history with DIFF, TRUNC or SNAP                  Leader, Follower
    3 broadcast         a quorum has acknowledged NEWLEADER, so the history is committed and serving starts   Leader, Follower

A node returns to phase 0 if it is a leader without a quorum or a follower without a leader, or if it finds a channel broken.

A zxid is (epoch, counter), represented here as (Entry.term, Entry.index). The counter continues across epochs, so log indexes are dense. It
has its own 64 bits, so an epoch never ends because the counter overflows. Observers are called learners in the engine interface.

Differences from ZooKeeper: a node adopts a vote only from the candidate itself, never from other nodes that vote for it, because a
partition may be one-way or partial (see election.py). A leader stays in place while a quorum is synced, and any frame from a follower
within election_ticks counts, as in ZooKeeper's LearnerHandler.synced(). ZooKeeper also closes a link when a proposal waits too long for its
acknowledgement. Here a slow disk delays commits but does not depose the leader.

Messages (messages.py, protocols/shared/reads). F marks the messages on a FIFO channel, which also carry link, sequence and received.
      message         from -> to           when                                             carries
      Notification    looking -> voters    its vote changed, then repeated with backoff;    the sender's state and election round; the
                                           also sent in reply to a looking node, and by a   leader voted for or followed, with number,
                                           leader to members that do not follow it          epoch, last_term, last_index; configuration,
                                                                                            configuration_term; stamp, echo: reachability
    F FollowerInfo    follower -> leader   opens a link (V.A, step f.1.1)                   accepted epoch; the leader's incarnation
    F LeaderInfo      leader -> followers  after fsync of the new epoch (NEWEPOCH, l.1.1)   epoch
    F AckEpoch        follower -> leader   after fsync of the accepted epoch (f.1.1)        epoch, counts; history: current, last_term,
                                                                                            last_index
    F Diff            leader -> follower   its log is a prefix of the leader's (l.2.1)      term, index of its last entry
    F Trunc           leader -> follower   its log diverges from the leader's (l.2.1)       term, index after which to truncate
    F Snap            leader -> follower   a snapshot was streamed to it (l.2.1)            term, index of the snapshot's last entry
    F NewLeader       leader -> followers  all entries of earlier epochs were sent (l.2.1)  epoch
    F AckNewLeader    follower -> leader   after fsync of those, then of the epoch (f.2.1)  epoch; index of the last entry
    F UpToDate        leader -> follower   a quorum has acknowledged NEWLEADER (l.2.2)      commit
    F Proposal        leader -> voters     once per turn with new entries (l.3.1); with     entries
                                           older entries before NewLeader
    F Ack             voter -> leader      once per turn, after fsync (f.3.1)               index up to which the log is durable
    F Commit          leader -> followers  the commit index advanced (l.3.2)                index
    F Inform          leader -> observers  entries were committed                           entries
    F HandOver        leader -> followers  leadership transfer, without an election         to: the new leader; its incarnation
      Ping            leader -> followers  every heartbeat_ticks, and when reads wait       link, received; epoch; a new round
      Pong            follower -> leader   immediately, without waiting for the disk        link, received; round; durable
      Closed          any -> follower      it is not the leader, or the link is unknown     link
      ReadIndex       follower -> leader   once per turn with reads; retried until a reply  id of the request
      ReadIndexReply  leader -> follower   a round sent after the request is confirmed      id; the index to wait for

Persistent state: the accepted and current epochs (Epochs), the history (the log), and the snapshot that replaces its compacted prefix. The
commit index is not persisted. It starts at the snapshot and is learned from UpToDate.

Reads: a leader confirms its commit index with a round of pings that is sent after the read arrived and is acknowledged by a quorum of
voters. Each of those voters follows the leader's epoch and had accepted no later one. No no-op is proposed, and followers request the read
index from the leader. The lease works as in the Raft engine. After a pong or a restart, a voter accepts no later epoch for lease_ticks plus
a tenth.

Membership: changes follow protocols/shared/membership. The latest configuration in the log takes effect when it is proposed. An established
leader has committed all earlier entries, and its current epoch at a quorum excludes any leader that has not.

Invariants (section III): there is at most one established leader per epoch; all nodes commit the same entries in zxid order (total order,
agreement, integrity); entries committed in an earlier epoch precede the proposals of a later one (primary order); a leader proposes nothing
before it has delivered those entries (primary integrity); the accepted epoch is never below the current epoch; a node whose current epoch
is e has the initial history of e. Each rule that maintains them is one method in rules.py.

Modules: engine contains the transition table and the role changes, and uses state, election, discovery, leading, following and handover.
turn contains the work at the end of a turn. Code that is shared with other engines, including fifo, is in protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.zab.engine import Zab
from quorate.protocols.zab.messages import Epochs
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.rules import Rules

__all__ = ["Epochs", "Rules", "Zab", "ZabOptions", "zab"]

zab = core_factory(Zab, ZabOptions, Epochs)
