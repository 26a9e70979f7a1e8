"""Multi-Paxos: acceptors promise one ballot for all slots at once. One round of votes then decides each slot, with many slots in parallel.

Sources: Lamport, "Paxos Made Simple" (2001), sections 2 and 3; "The Part-Time Parliament" (1998), 3.1; Lamport, Malkhi & Zhou,
"Reconfiguring a State Machine" (2010), for the window; van Renesse & Altinbuken, "Paxos Made Moderately Complex" (2015). Pre-vote, leases,
reads and leadership transfer apply to any leader-based protocol, and follow Ongaro's thesis, which is cited as "thesis".

Phases of a ballot

    pre-vote      check whether a quorum would promise a higher ballot (thesis 9.6)       PreCandidate, without a new ballot
    phase 1       one prepare for all slots from the first unchosen one                   Preparing, until its own promise is durable too
    takeover      propose the highest-ballot reported value in each slot, no-ops in the   Leader
                  gaps, and then a no-op that starts the ballot
    phase 2       one accept round per slot; up to alpha slots are open, and they are     Leader
                  chosen in any order but applied in order
    end           the leader is preempted, loses its quorum, transfers leadership, or is no longer an acceptor of any open slot

Messages (messages.py, protocols/shared/reads). All except Ask and the read messages carry the sender's ballot.
    message         from -> to             when                                            carries
    Ask             any -> acceptors       pre-vote: the leader has gone silent            asked: the sender's promised ballot; commit
    AskReply        any -> precandidate    immediately; it is not binding                  asked, granted
    Prepare         proposer -> acceptors  after fsync of its ballot; again for each part  first slot to report; hand_over
    Promise         acceptor -> proposer   after fsync of the promise                      votes as (slot, ballot, value) for first ..
                                                                                           through; last slot with a vote; commit
    Preempted       acceptor -> proposer   it has promised a higher ballot, or has         asked: the rejected ballot
                                           compacted the requested slots
    Accept          leader -> all          once per turn with new or missed values;        values, each with its slot; commit, round
                                           empty to request another ack
    Accepted        any -> leader          once per turn, after fsync of the votes         upto: the end of its contiguous votes;
                                                                                           beyond: votes above a gap; round
    Heartbeat       leader -> all          every heartbeat_ticks, and when reads wait      a new round; commit; the receiver's number
    HeartbeatReply  any -> leader          immediately, without waiting for the disk       round; last: reveals lost accepts;
                                                                                           known: its durable commit index
    Chosen          leader -> any          no accept carries the new commit index          index; it has no reply
    TakeOver        leader -> acceptor     leadership transfer: prepare a ballot now       -
    ReadIndex       any -> leader          once per turn with reads, with retries          id of the request
    ReadIndexReply  leader -> any          a round sent after the request is confirmed     id; the index to wait for

Persistent state: the promised ballot (Promised), and the highest-ballot vote in each slot. A vote is stored as an entry whose index is the
slot and whose term is the ballot, and a later vote replaces an earlier one. The promise also stores the node's own number, and the commit
index at the time when a new configuration began to govern, because the removed members may be gone by the next start.

The log is never truncated, and it may have gaps, because an acceptor votes for values in the order in which they arrive. Contiguous votes
would simplify the log, but then nothing could be chosen out of order, and one lost accept would block all later ones. Gaps therefore exist
both in memory (slots.py) and on disk. Only the chosen prefix without gaps is applied.

The identity of a value does not depend on the ballot in which a node last voted for it. A value that is proposed again carries its original
ballot (PROPOSED_AGAIN in core/values.py), and that ballot is the term of the committed entry on every node. Each origin is only ever
proposed for one slot: first by the leader that accepted the request, and later only in the slot where it has votes. It can therefore be
chosen at most once, and it is definitely superseded when another value is chosen in its slot.

The window: at most alpha slots are open. A configuration that is chosen in slot i governs from slot i + alpha on, so a leader that opens a
slot knows whose votes decide it. A quorum of *each* configuration that governs a slot must have promised before the slot is opened. A node
needs a quorum of the current configuration to become the leader. When the window reaches the slots of the next configuration, the leader
runs phase 1 with its members for those slots, in the same ballot. A change takes effect once it governs every open slot and a quorum of the
new configuration has recorded that on disk. The leader fills the slots up to that point with no-ops, and only then may the next change
start. A pre-candidate that is missing slots which others have compacted receives a snapshot from the nodes that it asks.

Reads need no slot. The leader confirms a read when everything that phase 1 reported is chosen, and a quorum of the configuration that
governs the first unchosen slot has acknowledged a round sent after the read arrived. If another ballot had applied a later slot, a member
of that quorum would have promised that ballot.

Lease: an acceptor that replies to a heartbeat makes no promise to another proposer for lease_ticks plus a tenth plus two ticks, by its own
clock. The leader relies on the lease for lease_ticks from the time at which it sent that heartbeat. Clocks may drift apart by a tenth of
lease_ticks.

Invariants (Lamport's Voting specification, checked by the simulator): an acceptor votes once per ballot and slot, and never below its
promise; each ballot has one value per slot; all votes are safe; at most one value is chosen per slot; promised ballots never decrease. Each
rule that maintains them is one method in rules.py.

Modules: engine (transition table and role changes), state, slots, election (pre-vote, timers and leases), acceptor, preparing (phase 1),
proposing (phase 2), leading (replication to peers), changes (membership), handover, and turn (the end of a batch). Code that is shared with
other engines is in protocols/shared.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.multipaxos.engine import MultiPaxos
from quorate.protocols.multipaxos.messages import Promised
from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.multipaxos.rules import Rules

__all__ = ["MultiPaxos", "MultiPaxosOptions", "Promised", "Rules", "multipaxos"]

multipaxos = core_factory(MultiPaxos, MultiPaxosOptions, Promised)
