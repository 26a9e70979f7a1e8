"""Paxos, single decree: a group chooses one value, once. The readable reference beside which the other engines are read.

Sources: Lamport, "The Part-Time Parliament" (1998), cited as PTP; "Paxos Made Simple" (2001), cited as PMS.

Phases of a ballot
    1   prepare, promise      the proposer learns what may have been chosen; acceptors promise to take part in nothing older
    2   accept, accepted      the proposer proposes that, or its own value if it is free; whoever promised nothing newer accepts

Messages (messages.py). All carry the ballot that they are about
    message   from -> to             when                                                    carries
    Prepare   proposer -> acceptors  after fsync of its number, which no restart uses again  -
    Promise   acceptor -> proposer   after fsync: it accepts nothing below this ballot       accepted: the ballot of its last vote; value
    Accept    proposer -> acceptors  a quorum promised                                       value, one and the same for all
    Accepted  acceptor -> learners   after fsync of the vote                                 value
    Refused   acceptor -> proposer   it promised a newer one; saves but a silence            promised: that ballot

Persistent: an acceptor's (promised, accepted, value); a proposer's round.

Invariants: one vote per acceptor and ballot; one value per ballot; a ballot's value is safe: whatever was or may yet be chosen
in an older ballot is this value; so at most one value is ever chosen. A promised ballot never falls, not across restarts either.

Progress is not promised (Fischer, Lynch, Paterson 1985): two proposers that outbid each other's phase 1 duel for ever.
tests/deterministic/protocols/textbook/paxos_duel.txt shows it, and both cures: waiting a random time after a refusal, or one
distinguished proposer.

Paxos chooses one value and is no log: it stands behind no `Core`. Multi-Paxos makes the log of it.
"""

from quorate.protocols.textbook.paxos.acceptor import FRESH, Acceptor, AcceptorState, Answer
from quorate.protocols.textbook.paxos.learner import Learner
from quorate.protocols.textbook.paxos.messages import NO_BALLOT, Accept, Accepted, Ballot, Prepare, Promise, Refused
from quorate.protocols.textbook.paxos.proposer import Proposer

__all__ = [
    "FRESH",
    "NO_BALLOT",
    "Accept",
    "Accepted",
    "Acceptor",
    "AcceptorState",
    "Answer",
    "Ballot",
    "Learner",
    "Prepare",
    "Promise",
    "Proposer",
    "Refused",
]
