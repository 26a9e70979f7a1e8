"""Log shipping from a primary to its replicas, like MySQL's binlog replication. UNSAFE BY DESIGN: it loses acknowledged writes.

This engine is a baseline for the consensus engines. It shows why they are needed, and that the checkers detect the anomalies that they
should. There are no elections. An operator promotes another node, and no rule preserves acknowledged writes. Do not use it for data that
you need.

Sources: MySQL 8.4 Reference Manual, "Replication", 19.4.10 "Semisynchronous Replication" and 19.4.8 "Switching Sources During Failover".
MySQL's names for settings are given where they exist.

Guarantees and their limits

    asynchronous   An acknowledged write is only on the primary's disk (sync_binlog=1). When a replica is promoted, every write that had
                   not been shipped is lost, although it was acknowledged. The former primary also drops these writes when it returns.
    semi-          An acknowledged write is also on the disks of `acks` replicas, and is not visible before that (AFTER_SYNC). If no
    synchronous    acknowledgement arrives for ack_timeout_ticks, the primary falls back to the asynchronous mode (semisync_off) until
                   enough replicas have caught up (semisync_on). A partitioned primary therefore acknowledges writes that no other node
                   will see. Even without a fallback, a write is lost if the promoted replica is not one that acknowledged it.
    reads          Only the primary serves reads, from its own state and without contacting other nodes. They are linearizable while
                   there is one primary. A primary that is unaware that it has been replaced serves stale reads, and its writes will be
                   lost. There is no lease, so lease reads behave the same. Replicas refuse reads and name the primary that they know.
    exactly once   Sessions are part of the log. When entries are discarded, their session state is lost and their session IDs are
                   reused. A retry may then be applied twice, or receive the result of another client.
    watches        A watch may have reported changes that are later discarded. Watches on a node that rolls back end with an error that
                   says so. A watch that resumes on another node may miss the changes that replaced the ones it reported.
    promotion      An operator promotes a node by sending the request to it, however far behind it is. The former primary keeps running
                   (split brain) until it learns of the new generation. It then steps down, truncates the entries that the new primary
                   does not have, rolls back its state and logs what it dropped.
    switchover     A planned switchover (transfer) loses nothing. If the successor dies at that moment, there is no primary until an
                   operator promotes one.

Phases of a generation

    starting       the first member of a new cluster, or a promoted node, makes its generation durable      PendingPrimary
    shipping       durable entries go to all replicas, and commit immediately or after `acks` replies       Primary
    following      a replica appends after a matching entry and truncates any conflict, even if committed   Replica
    ending         the primary learns of a newer generation, or has handed over and waits for the next one  Retired

Messages (messages.py). All carry the sender's generation.
    message         from -> to            when                                             carries
    Ship            primary -> all        once per turn, after fsync of new entries; one   previous_index, previous_term, entries;
                                          at a time while probing; empty to get an ack     commit, round
    Shipped         replica -> primary    once per turn, after fsync of the entries        match: the last matching index; round
    Mismatch        replica -> primary    the logs do not match at the previous index      previous_index; term, index: where they may
                                                                                           match, or where its log begins; round
    Heartbeat       primary -> all        every heartbeat_ticks, after pending fsyncs      a new round; commit
    HeartbeatReply  any -> primary        immediately, also to a stale primary             round; last: reveals lost messages
    StartOver       primary -> replica    the replica's snapshot is from another history   index, term after which its log begins
    TakeOver        retired -> successor  after durably stepping down; repeated            index, term of the last entry
                                          every heartbeat_ticks

Persistent state: the hard state (Tenure), the log and the snapshot. The hard state consists of the newest known generation, its primary
and, on a retired primary, the successor. A generation packs the number of promotions and the primary's member number into one integer, so
2003 is the second generation, with node 3 as its primary. A restarted primary keeps its role and its generation, because it never sent
anything that was not on its disk. A state machine that has applied discarded entries is rolled back (Effects.rollback).

Invariants (checked by the simulator): a generation never has more than one primary; the acknowledged part of a replica's log, and
everything committed in a generation, is a prefix of the primary's log; a committed entry is on the primary's disk and, in the
semi-synchronous mode, was on the disks of `acks` replicas when they acknowledged it; a planned switchover loses nothing; within a
generation, reads see every write that was acknowledged in it. Each rule that maintains them is one method in rules.py.

Modules: engine (transition table and end of a turn), state (log and rollback), transitions (promotion and switchover), shipping (the
primary's side), committing (the two modes) and following (the replica's side). Code that is shared with the consensus engines is in
protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.logship.engine import Logship
from quorate.protocols.logship.messages import Tenure
from quorate.protocols.logship.options import LogshipOptions
from quorate.protocols.logship.rules import Rules

__all__ = ["Logship", "LogshipOptions", "Rules", "Tenure", "logship"]

logship = core_factory(Logship, LogshipOptions, Tenure)
