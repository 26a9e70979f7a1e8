"""ZAB, ZooKeeper's atomic broadcast: a leader synchronizes a quorum with its own history, and then sends proposals over FIFO channels.

Sources: Junqueira, Reed & Serafini, "Zab: High-performance broadcast for primary-backup systems", DSN 2011, to which the section numbers
refer. The election is ZooKeeper's fast leader election, and the acknowledgement of NEWLEADER follows its ZAB 1.0.

The protocol has four phases (V.A):

- Phase 0, election. Nodes in the `Looking` role compare votes by (current epoch, zxid, member ID). A node announces its vote whenever it
  switches to a better candidate.
- Phase 1, discovery. The elected node chooses an epoch higher than any that a quorum has accepted. No member of that quorum may have a more
  recent history than the elected node.
- Phase 2, synchronization. The leader makes each follower's history match its own, using DIFF, TRUNC or SNAP.
- Phase 3, broadcast. Once a quorum has acknowledged NEWLEADER, the history is committed and the leader starts serving.

A node returns to phase 0 if it is a leader without a quorum or a follower without a leader, or if it finds a channel broken.

A zxid is (epoch, counter), represented here as (Entry.term, Entry.index). The counter continues across epochs, so log indexes are dense.
The counter is a full 64 bits wide, so an overflow never forces a new epoch. Observers are called learners in the engine interface.

Differences from ZooKeeper: a node adopts a vote only from the candidate itself, never from other nodes that vote for it, because a
partition may be one-way or partial (see election.py). A leader stays in place while a quorum is synced, and a follower counts as synced if
any frame has arrived from it within `election_ticks`, as in ZooKeeper's LearnerHandler.synced(). ZooKeeper also closes a link when a
proposal waits too long for its acknowledgement. Here a slow disk delays commits but does not depose the leader.

Messages (messages.py, shared/reads.py). F marks those on a FIFO channel, which also carry `link`, `sequence` and `received`.
A link is one numbered connection from a follower to a leader. References such as (f.1.1) are steps in the paper.
      Notification (looking node -> voters)
        Sent when the node's vote changes, and then repeated with backoff. Any node also sends it in reply to a looking node, and a leader
        sends it to members that are not following. It carries the sender's `state` and election `round`. `leader` is the node that the
        sender votes for or follows, and `number`, `epoch`, `last_term` and `last_index` rank that vote. `configuration` and
        `configuration_term` identify the sender's newest configuration. `stamp` and `echo` show whether the two nodes can reach each other.
    F FollowerInfo (follower -> leader)
        Opens a link to the given `incarnation` of the leader, and reports the follower's `accepted` epoch (f.1.1).
    F LeaderInfo (leader -> followers)
        Announces the new `epoch` once it is durable (NEWEPOCH, l.1.1).
    F AckEpoch (follower -> leader)
        Sent once the accepted `epoch` is durable (f.1.1). `counts` is True if the acknowledgement counts towards the quorum. `current`,
        `last_term` and `last_index` describe the follower's history.
    F Diff (leader -> follower)
        Confirms that the follower's log, which ends at (`term`, `index`), is a prefix of the leader's log (l.2.1).
    F Trunc (leader -> follower)
        Tells a follower whose log has diverged to truncate it after (`term`, `index`) (l.2.1).
    F Snap (leader -> follower)
        Reports that a snapshot ending at (`term`, `index`) has been streamed to the follower (l.2.1).
    F NewLeader (leader -> followers)
        Reports that all entries from before the new `epoch` have been sent (l.2.1).
    F AckNewLeader (follower -> leader)
        Sent after the entries up to `index`, and then the `epoch`, have become durable (f.2.1).
    F UpToDate (leader -> follower)
        Sent once a quorum has acknowledged NEWLEADER (l.2.2). It carries the commit index, `commit`.
    F Proposal (leader -> voters)
        Carries new `entries`, once per batch of inputs (l.3.1). Before `NewLeader`, it carries the entries of earlier epochs.
    F Ack (voter -> leader)
        Reports that the voter's log is durable up to `index`. It is sent once per batch of inputs (f.3.1).
    F Commit (leader -> followers)
        Announces a new commit `index` (l.3.2).
    F Inform (leader -> observers)
        Carries newly committed `entries`.
    F HandOver (leader -> followers)
        Transfers leadership, without an election, to the given `incarnation` of the node `to`.
      Ping (leader -> followers)
        Sent every `heartbeat_ticks`, and whenever reads are waiting. It carries a new heartbeat number (`round`), `epoch`, `link` and
        `received`.
      Pong (follower -> leader)
        Sent without waiting for the disk. It echoes `round`, and carries the follower's `durable` index, `link` and `received`.
      Closed (any node -> follower)
        Reports that the sender is not the leader, or that it does not know the `link`.
      ReadIndex (follower -> leader)
        Requests one read index for a batch of reads, and is retried until the leader replies. `id` identifies the request.
      ReadIndexReply (leader -> follower)
        Sent once a quorum confirms a ping that was sent after request `id` arrived. The reads must wait for `index`.

Persistent state: the accepted and current epochs (Epochs), the history (the log), and the snapshot that replaces its compacted prefix. The
commit index is not persisted. It starts at the snapshot and is learned from `UpToDate`.

Reads: a leader confirms its commit index with a round of pings that is sent after the read arrived and is acknowledged by a quorum of
voters. Each of those voters follows the leader's epoch and had accepted no later one. No no-op is proposed, and followers request the read
index from the leader. The lease works as in the Raft engine. After a pong or a restart, a voter accepts no later epoch for about 1.1 *
`lease_ticks`.

Membership: changes follow protocols/shared/membership. The latest configuration in the log takes effect when it is proposed. An established
leader has committed all earlier entries, and a quorum has stored its epoch as the current epoch. A node that lacks those entries therefore
cannot become the leader.

Invariants (section III): there is at most one established leader per epoch; all nodes commit the same entries in zxid order (total order,
agreement, integrity); entries committed in an earlier epoch precede the proposals of a later one (primary order); a leader proposes nothing
before it has delivered those entries (primary integrity); the accepted epoch is never below the current epoch; a node whose current epoch
is e has the initial history of e. Each rule that maintains them is one method in rules.py.

engine.py contains the transition table and the role changes. It uses state.py, election.py, discovery.py, leading.py, following.py and
handover.py. turn.py contains the work at the end of a batch of inputs. Code that is shared with other engines, including the FIFO channels,
is in protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.zab.engine import Zab
from quorate.protocols.zab.messages import Epochs
from quorate.protocols.zab.options import ZabOptions
from quorate.protocols.zab.rules import Rules

__all__ = ["Epochs", "Rules", "Zab", "ZabOptions", "zab"]

zab = core_factory(Zab, ZabOptions, Epochs)
