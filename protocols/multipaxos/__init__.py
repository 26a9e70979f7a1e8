"""Multi-Paxos: acceptors promise one ballot for all slots at once. One round of votes then decides each slot, with many slots in parallel.

Sources: Lamport, "Paxos Made Simple" (2001), sections 2 and 3; "The Part-Time Parliament" (1998), 3.1; Lamport, Malkhi & Zhou,
"Reconfiguring a State Machine" (2010), for the window of open slots; van Renesse & Altinbuken, "Paxos Made Moderately Complex" (2015).
Pre-vote, leases, reads and leadership transfer apply to any leader-based protocol, and follow Ongaro's thesis, which is cited as "Raft
thesis".

A ballot has the following phases:

1. Pre-vote (Raft thesis 9.6). A `PreCandidate` checks whether a quorum would promise a higher ballot. It creates no ballot yet.
2. Prepare (Paxos phase 1). One prepare covers all slots from the first unchosen one. The node stays in the `Preparing` role until a quorum
   has promised and its own promise is durable.
3. Takeover. In each slot, the new `Leader` proposes the reported value that has the highest ballot. It fills the gaps with no-ops, and then
   proposes a no-op that starts the ballot.
4. Accept (Paxos phase 2). The leader runs one accept round per slot. Up to `alpha` slots are open at a time. They are chosen in any order
   but applied in order.
5. End. The leader steps down when it is preempted, loses its quorum, transfers leadership, or is no longer an acceptor of any open slot.

Messages (messages.py, shared/reads.py). All except `Ask` and the read messages carry the sender's `ballot`.
Heartbeats are sent in numbered rounds. The field `round` holds that number, and replies echo it.
    Ask (pre-candidate -> acceptors)
        A pre-vote, sent when the leader has gone silent. `asked` is the sender's promised ballot, and `commit` is its commit index.
    AskReply (any node -> pre-candidate)
        Sent immediately, and not binding. `granted` is the answer, and `asked` is copied from the request.
    Prepare (proposer -> acceptors)
        Requests the votes from slot `first` on. It is sent once the proposer's ballot is durable, and again for each further part of a long
        report. `hand_over` is True during a leadership transfer.
    Promise (acceptor -> proposer)
        Sent once the promise is durable. `votes` lists (slot, ballot, value) for the slots `first` to `through`. `last` is the acceptor's
        highest slot with a vote, and `commit` is its commit index.
    Reporting (acceptor -> proposer)
        Sent in every heartbeat interval while a large `Promise` for `ballot` is in transit, so that the proposer keeps waiting for it.
    Preempted (acceptor -> proposer)
        Rejects the ballot `asked`, because the acceptor has promised a higher ballot or has compacted the requested slots.
    Accept (leader -> all nodes)
        Carries new or missed `values` with their slots, `commit` and `round`. It is sent once per batch of inputs. An empty accept requests
        another acknowledgement.
    Accepted (any node -> leader)
        Sent once per batch of inputs, after the votes are durable. `upto` is the end of the sender's contiguous votes, and `beyond` lists
        its votes above a gap. The message also carries `round`.
    Heartbeat (leader -> all nodes)
        Sent every `heartbeat_ticks`, and whenever reads are waiting. It starts a new `round`, and carries `commit` and the receiver's
        numeric member ID, `number`.
    HeartbeatReply (any node -> leader)
        Sent without waiting for the disk. It carries `round` and the sender's durable commit index, `known`. `last` is the end of the
        sender's contiguous votes, which reveals lost accepts.
    Chosen (leader -> any node)
        Announces a new commit `index` when there is no accept to carry it. It has no reply.
    TakeOver (leader -> acceptor)
        Tells the target of a leadership transfer to prepare a ballot immediately.
    ReadIndex (any node -> leader)
        Requests one read index for a batch of reads, and is retried until the leader replies. `id` identifies the request.
    ReadIndexReply (leader -> any node)
        Sent once a quorum confirms a heartbeat that was sent after request `id` arrived. The reads must wait for `index`.

Persistent state: the promised ballot (Promised), and the highest-ballot vote in each slot. A vote is stored as an entry whose index is the
slot and whose term is the ballot, and a later vote replaces an earlier one. `Promised` also stores the node's numeric member ID and a
commit index. That index is saved whenever a new configuration takes effect, so that a restarted node does not need the removed members in
order to learn of the change.

The log is never truncated, and it may have gaps, because an acceptor votes for values in the order in which they arrive. Contiguous votes
would simplify the log, but then nothing could be chosen out of order, and one lost accept would block all later ones. Gaps therefore exist
both in memory (slots.py) and on disk. Only the chosen prefix without gaps is applied.

The identity of a value does not depend on the ballot in which a node last voted for it. A value that is proposed again carries its original
ballot (PROPOSED_AGAIN in core/values.py), and that ballot is the term of the committed entry on every node. Each client request is proposed
for only one slot. The leader that accepted the request picks the slot, and later leaders propose the request only in the slot where it has
votes. A request can therefore be chosen at most once, and it is definitely superseded when another value is chosen in its slot.

At most `alpha` slots are open (proposed but not yet committed) at a time. These slots are called the window. A configuration that is chosen
in slot i governs from slot i + `alpha` on, so a leader that opens a slot knows whose votes decide it. A quorum of *each* configuration that
governs a slot must have promised before the slot is opened. A node needs a quorum of the current configuration to become the leader. When
the window reaches the slots of the next configuration, the leader runs phase 1 with the members of that configuration for those slots, in
the same ballot. A membership change takes effect once the new configuration governs every open slot and a quorum of its members has
recorded this on disk. The leader fills the slots up to that point with no-ops, and only then may the next change start. If a pre-candidate
is missing slots that other nodes have compacted, those nodes send it a snapshot.

Reads need no slot. The leader confirms a read when everything that phase 1 reported is chosen, and a quorum of the configuration that
governs the first unchosen slot has acknowledged a heartbeat sent after the read arrived. If the leader of a higher ballot had decided a
later slot, some member of that quorum would have promised that ballot and rejected the heartbeat.

Lease: an acceptor that replies to a heartbeat makes no promise to another proposer for 1.1 * `lease_ticks` + 2 ticks, by its own clock. The
leader relies on the lease for `lease_ticks` from the time at which it sent that heartbeat. Clocks may drift apart by a tenth of
`lease_ticks`.

Invariants (Lamport's Voting specification, checked by the simulator): an acceptor votes once per ballot and slot, and never below its
promise; each ballot has one value per slot; all votes are safe; at most one value is chosen per slot; promised ballots never decrease. Each
rule that maintains them is one method in rules.py.

The modules are engine.py (transition table and role changes), state.py, slots.py, election.py (pre-vote, timers and leases), acceptor.py,
preparing.py (phase 1), proposing.py (phase 2), leading.py (replication to peers), changes.py (membership), handover.py, and turn.py (the
work at the end of a batch of inputs). Code that is shared with other engines is in protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.multipaxos.engine import MultiPaxos
from quorate.protocols.multipaxos.messages import Promised
from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.multipaxos.rules import Rules

__all__ = ["MultiPaxos", "MultiPaxosOptions", "Promised", "Rules", "multipaxos"]

multipaxos = core_factory(MultiPaxos, MultiPaxosOptions, Promised)
