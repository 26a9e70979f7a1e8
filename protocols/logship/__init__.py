"""Log shipping from a primary to its replicas, like MySQL's binlog replication. UNSAFE BY DESIGN: it loses acknowledged writes.

This engine is a baseline for the consensus engines. It shows why consensus is needed, and it verifies that the consistency checkers detect
the resulting anomalies. There are no elections. An operator promotes another node, and no rule preserves acknowledged writes. Do not use it
for data that you need.

Sources: MySQL 8.4 Reference Manual, "Replication", 19.4.10 "Semisynchronous Replication" and 19.4.8 "Switching Sources During Failover".
MySQL's names for settings are given where they exist.

The guarantees and their limits are as follows:

- In the asynchronous mode, an acknowledged write is only on the primary's disk (sync_binlog=1). When a replica is promoted, every write
  that had not been shipped is lost, although it was acknowledged. The former primary also drops these writes when it returns.
- In the semi-synchronous mode, a write is acknowledged and becomes visible only when it is also on the disks of `acks` replicas
  (AFTER_SYNC). If no acknowledgement arrives for `ack_timeout_ticks`, the primary falls back to the asynchronous mode until enough replicas
  have caught up. The events `semisync_off` and `semisync_on` record these switches. A partitioned primary therefore acknowledges writes
  that no other node will see. Even without a fallback, a write is lost if the promoted replica never acknowledged it.
- Only the primary serves reads, from its own state and without contacting other nodes. Reads are linearizable while there is one primary. A
  primary that is unaware that it has been replaced serves stale reads, and its writes will be lost. There is no lease, so lease reads
  behave like other reads. Replicas refuse reads and name the primary that they know.
- Exactly-once execution is not guaranteed, because client sessions are part of the log. When entries are discarded, their session state is
  lost and their session IDs are reused. A retry might then be applied twice, or receive another client's result.
- A watch might report changes that are later discarded. When a node rolls back, its watches end with an error that reports the rollback. A
  watch that resumes on another node might miss the changes that replaced the discarded ones.
- An operator can promote any replica, however far behind it is, by sending the request to that replica. The former primary keeps running
  (split brain) until it learns of the new generation. It then steps down, truncates the entries that the new primary does not have, rolls
  back its state and logs what it dropped.
- A planned switchover (leadership transfer) loses nothing. If the successor dies during the switchover, there is no primary until an
  operator promotes one.

A generation is the period during which one node is the primary, like a term in Raft. A node has one of four roles:

- A `PendingPrimary` is the first member of a new cluster, or a promoted node, that is waiting for its generation to become durable.
- A `Primary` sends durable entries to all replicas, and commits them immediately or after `acks` replies. It steps down when it learns of a
  newer generation.
- A `Replica` appends entries after a matching entry, and truncates conflicting entries even if they are committed.
- A `Retired` node is a former primary that has handed over and is waiting for the next generation.

Messages (messages.py). All carry the sender's `generation`.
Heartbeats are sent in numbered rounds. The field `round` holds that number, and replies echo it.
    Ship (primary -> replicas)
        Carries the `entries` that follow (`previous_index`, `previous_term`), the commit index `commit`, and `round`. New entries are sent
        once per batch of inputs, after they are durable. Only one message is in flight while the primary is probing a replica's log. An
        empty message requests another acknowledgement.
    Shipped (replica -> primary)
        Sent once per batch of inputs, after the entries are durable. It carries `round` and the last matching index, `match`.
    Mismatch (replica -> primary)
        Reports that the logs differ at `previous_index`, and carries `round`. `term` and `index` show where the logs might match, or where
        the replica's log begins.
    Heartbeat (primary -> replicas)
        Sent every `heartbeat_ticks`, after any pending fsync. It starts a new `round` and carries `commit`.
    HeartbeatReply (any node -> primary)
        Sent immediately, even to a stale primary. It carries `round` and the sender's last index, `last`, which reveals lost messages.
    StartOver (primary -> replica)
        Tells the replica to discard its data, because its snapshot at (`index`, `term`) belongs to another history.
    TakeOver (retired primary -> successor)
        Sent once the step-down is durable, and repeated every `heartbeat_ticks`. `index` and `term` identify the sender's last entry.

Persistent state: the hard state (Tenure), the log and the snapshot. The hard state consists of the newest known generation, its primary
and, on a retired primary, the successor. A generation packs the number of promotions and the primary's member number into one integer, so
2003 is the second generation, with node 3 as its primary. A restarted primary keeps its role and its generation, because it never sent
anything that was not on its disk. A state machine that has applied discarded entries is rolled back (Effects.rollback).

Invariants (checked by the simulator): a generation never has more than one primary; the acknowledged part of a replica's log, and
everything committed in a generation, is a prefix of the primary's log; a committed entry is on the primary's disk and, in the
semi-synchronous mode, was on the disks of `acks` replicas when they acknowledged it; a planned switchover loses nothing; within a
generation, reads see every write that was acknowledged in it. Each rule that maintains them is one method in rules.py.

The modules are engine.py (the transition table), state.py (log and rollback), transitions.py (promotion and switchover), shipping.py (the
primary's side), committing.py (the two commit modes) and following.py (the replica's side). Code that is shared with the consensus engines
is in protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.logship.engine import Logship
from quorate.protocols.logship.messages import Tenure
from quorate.protocols.logship.options import LogshipOptions
from quorate.protocols.logship.rules import Rules

__all__ = ["Logship", "LogshipOptions", "Rules", "Tenure", "logship"]

logship = core_factory(Logship, LogshipOptions, Tenure)
