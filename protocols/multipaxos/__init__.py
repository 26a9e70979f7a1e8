"""Multi-Paxos: one ballot is promised for all slots at once; then one round of votes decides each slot, many of them at the same time.

Sources: Lamport, "Paxos Made Simple" (2001), sections 2 and 3; "The Part-Time Parliament" (1998), 3.1; Lamport, Malkhi & Zhou,
"Reconfiguring a State Machine" (2010) for the window; van Renesse & Altinbuken, "Paxos Made Moderately Complex" (2015). What serves
leaders of any kind (asking first, leases, reads, hand-over) is as in Ongaro's thesis, whose sections are cited as "thesis".

Phases of a ballot
    ask           would a quorum promise me more? (thesis 9.6)          Asking, no new ballot
    phase 1       one prepare for all slots from the first unchosen     Preparing; leads once its own promise is durable too
    taking over   the reported value of the highest ballot in each slot, no-ops in the gaps, then a no-op of its own   Leader
    phase 2       one accept round per slot, alpha slots open, chosen in any order, applied in order                   Leader
    end           another is promised more (preempted), no quorum answers, hands over, or governs no slot any more

Messages (messages.py, protocols/shared/reads). All but Ask and those of reads carry the sender's ballot
    message         from -> to             when                                            carries
    Ask             asking -> acceptors    no leader is heard any more                     asked: the ballot promised; commit
    AskReply        any -> asking          at once; binds nobody                           asked, granted
    Prepare         proposer -> acceptors  after fsync of its ballot; again for each part  first slot asked about; hand_over
    Promise         acceptor -> proposer   after fsync of the promise                      votes, each (slot, ballot, value), for first ..
                                                                                           through; last slot voted in; commit
    Preempted       acceptor -> proposer   it promised more, or cannot report so far back  asked: the ballot refused
    Accept          leader -> all          new values, once a turn; what a learner         values, each with its slot; commit, round
                                           misses; empty to ask again
    Accepted        any -> leader          after fsync of the votes, once a turn           upto: all up to there; beyond: above a gap; round
    Heartbeat       leader -> all          every heartbeat_ticks, and when reads wait      round, a new one; commit; number of the receiver
    HeartbeatReply  any -> leader          at once, never behind the disk                  round answered; last: reveals lost accepts;
                                                                                           known: all up to there is chosen, as it would
                                                                                           know after a crash
    Chosen          leader -> any          no accept carries the new commit index          index; never answered
    TakeOver        leader -> acceptor     hand-over: prepare at once                      -
    ReadIndex       any -> leader          once a turn with reads, and until answered      id of the question
    ReadIndexReply  leader -> any          a round begun after the question is confirmed   id; index to wait for

Persistent: the promised ballot (Promised), and in each slot the vote of the highest ballot, as an entry (index = slot, term = ballot)
of which the later replaces the earlier; beside the promise the node's own number, and how far all was known to be chosen when another
configuration began to govern, since those whom it left out may be gone by the next start. Nothing is ever truncated, and slots may be
missing below others: an acceptor votes for what arrives, in whatever order. Keeping each acceptor's votes contiguous would make the log
simpler, but then nothing could be chosen out of order and one lost accept would hold up all after it; so the gap is real (slots.py), on
disk too. What is applied is only what is chosen without a gap. What a value is does not depend on the ballot in which a node last voted
for it: proposed again, it carries the ballot of its birth (core/values.py, PROPOSED_AGAIN), and that is the term of what is committed,
on every node the same.

Each origin is proposed for one slot, ever: by the leader that took it in, and proposed again only where it was voted for. So it can be
chosen once at most, and it is superseded for good when another value is chosen in its slot.

The window. At most alpha slots are open. A configuration chosen in slot i governs from slot i + alpha on, so whoever opens a slot
knows whose votes decide it. A quorum of *each* configuration that governs a slot must have promised before the slot is opened: the
present one to lead at all; when the window reaches slots of the next one, its members are prepared, in the same ballot, from there on.
A change took effect once it governs every open slot and a quorum of it has that on disk; the leader fills the way there with no-ops;
only then may the next begin. A node that asks to lead, and lacks slots that others have dropped, is sent a snapshot by those that it asks.

Reads need no slot: the leader answers when all that phase 1 reported is chosen and a quorum of the configuration that governs the
first unchosen slot has answered a round sent after the question; had another ballot applied anything beyond, one of them would have
promised it. Lease: an acceptor that answers a heartbeat promises nobody else for lease_ticks, a tenth and two ticks more, by its own
clock; the leader relies on lease_ticks from when that heartbeat left. Clocks may run apart by a tenth of lease_ticks.

Invariants (Lamport's Voting, checked by the simulator): an acceptor votes once per ballot and slot, and never below what
it promised; one value per ballot and slot; votes are safe; at most one value is chosen per slot; promised ballots never fall.
Every rule that keeps them is one method in rules.py.

Modules: engine (transition table, roles' beginnings) over state and slots; election (asking, timers, leases), acceptor, preparing
(phase 1), proposing (phase 2), leading (peers), changes (the window's members), handover; turn ends the batch. What it
shares with other engines is beside this package.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.multipaxos.engine import MultiPaxos
from quorate.protocols.multipaxos.messages import Promised
from quorate.protocols.multipaxos.options import MultiPaxosOptions
from quorate.protocols.multipaxos.rules import Rules

__all__ = ["MultiPaxos", "MultiPaxosOptions", "Promised", "Rules", "multipaxos"]

multipaxos = core_factory(MultiPaxos, MultiPaxosOptions, Promised)
