"""Paxos, single decree: a group chooses one value, once. The readable reference beside which the other engines are read.

Sources: Lamport, "The Part-Time Parliament" (1998), cited as PTP; "Paxos Made Simple" (2001), cited as PMS.

Phases of a ballot
    1   prepare, promise      the proposer learns what may have been chosen; acceptors promise to take part in nothing older
    2   accept, accepted      the proposer proposes that, or its own value if it is free; whoever promised nothing newer accepts

Messages (below). All carry the ballot that they are about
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

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from quorate.protocols.shared.quorum import majority

# What proposers, acceptors and learners say to each other. PMS, section 2.2.
# The rule it keeps: ballots are totally ordered and no two proposers ever share one, for the node's number is part of it.


class Ballot(NamedTuple):
    """Compared by round first, then by node: the same round of two nodes is two ballots."""

    round: int
    node: int

    def __str__(self) -> str:
        return f"{self.round}.{self.node}"


NO_BALLOT = Ballot(0, 0)
"""Below every ballot that a proposer uses."""


@dataclass(frozen=True, slots=True)
class Prepare:
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Promise:
    """`accepted` is NO_BALLOT, and `value` None, where nothing was accepted yet."""

    ballot: Ballot
    accepted: Ballot
    value: bytes | None


@dataclass(frozen=True, slots=True)
class Accept:
    ballot: Ballot
    value: bytes


@dataclass(frozen=True, slots=True)
class Accepted:
    ballot: Ballot
    value: bytes


@dataclass(frozen=True, slots=True)
class Refused:
    """`ballot` came too late: `promised` is what stands in its way."""

    ballot: Ballot
    promised: Ballot


# The proposer: asks a quorum what may have been chosen, then proposes that, or its own value if it is free to. PMS, section 2.2, P2c.
# The rules it keeps: its round is durable before a Prepare leaves, so that a restart never uses a ballot twice; and it proposes
# one value per ballot, to everybody.


# Waits double up to this many ticks: by then even a crowd of proposers rarely meets.
WAIT_TICKS_MAX = 64

# The first wait is drawn from so many ticks: about what the two phases of a ballot take.
WAIT_TICKS_FIRST = 4


class Proposer:
    """Tries to get `value` chosen, from round `durable_round` + 1 on. `number` is its node's, and no other proposer's.

    With `rng` it waits a random number of ticks after a refusal, twice as many each time: the cure of duels. Without, it bids
    again at once. A node that is not the distinguished proposer simply does not call `begin`. Messages get lost: after a silence,
    call it again.
    """

    def __init__(self, number: int, acceptors: Sequence[str], value: bytes, *, durable_round: int = 0, rng: Random | None = None) -> None:
        self.number = number
        self.acceptors = tuple(acceptors)
        self.value = value
        self.round = durable_round
        self.ballot = NO_BALLOT
        """The ballot that this life began: answers to one of a life before a restart count for nothing."""
        self._rng = rng
        self._promises: dict[str, Promise] = {}
        self._accepted: set[str] = set()
        self._proposal: Accept | None = None
        self._seen = durable_round
        """The highest round heard of, this proposer's own or another's."""
        self._refusals = 0
        self._wait = 0
        self.chosen: bytes | None = None

    def __repr__(self) -> str:
        phase = "done" if self.chosen is not None else 2 if self._proposal else 1 if self.ballot != NO_BALLOT else 0
        return f"<Proposer {self.number} ballot={self.ballot} phase={phase}>"

    def begin(self) -> Prepare:
        """The next ballot. The caller makes `self.round` durable, then sends this to all acceptors."""
        self.round = self._seen = self._seen + 1
        self.ballot = Ballot(self.round, self.number)
        self._promises, self._accepted, self._proposal, self._wait = {}, set(), None, 0
        return Prepare(self.ballot)

    def receive(self, sender: str, message: Promise | Accepted | Refused) -> Prepare | Accept | None:
        """What to send to all acceptors now; as in `begin`, a Prepare only after `self.round` is durable."""
        if self.chosen is not None or message.ballot != self.ballot or sender not in self.acceptors:
            return None  # an answer to a ballot that we have left
        match message:
            case Promise() if self._proposal is None:
                self._promises[sender] = message
                if self._is_quorum(len(self._promises)):
                    self._proposal = Accept(self.ballot, self._value_to_propose())
                    return self._proposal
            case Accepted():
                self._accepted.add(sender)
                if self._is_quorum(len(self._accepted)):
                    self.chosen = message.value
            case Refused() if not self._wait:
                return self._on_refused(message)
        return None

    def tick(self) -> Prepare | None:
        """A tick passed: the next ballot, when the wait after a refusal is over."""
        if self.chosen is None and self._wait:
            self._wait -= 1
            if not self._wait:
                return self.begin()
        return None

    def _is_quorum(self, count: int) -> bool:
        """Any two quorums share an acceptor: it tells the later ballot what the earlier one may have chosen."""
        return count >= majority(len(self.acceptors))

    def _value_to_propose(self) -> bytes:
        """The value accepted in the highest ballot that the quorum has taken part in; one's own if it took part in none."""
        newest = max(self._promises.values(), key=lambda promise: promise.accepted)
        return self.value if newest.value is None else newest.value

    def _on_refused(self, message: Refused) -> Prepare | None:
        self._seen = max(self._seen, message.promised.round)
        if self._rng is None:
            return self.begin()
        self._wait = self._rng.randint(1, min(WAIT_TICKS_FIRST << self._refusals, WAIT_TICKS_MAX))
        self._refusals += 1
        return None


# The acceptor: votes, at most once per ballot, and never in a ballot older than it promised. PMS, section 2.2, P1a.
# The rule it keeps: what an answer says is durable before the answer leaves. So an acceptor does not answer: it returns the state to
# write and the answer to send afterwards, and a crash between the two loses both.


@dataclass(frozen=True, slots=True)
class AcceptorState:
    """All that an acceptor must remember."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    value: bytes | None = None


FRESH = AcceptorState()


@dataclass(frozen=True, slots=True)
class Answer:
    """Make `write` durable if there is any, then send `reply`: a Promise or a Refused to the proposer, an Accepted to all learners."""

    write: AcceptorState | None
    reply: Promise | Accepted | Refused


class Acceptor:
    """One acceptor, fresh or from what its disk gave back."""

    def __init__(self, state: AcceptorState = FRESH) -> None:
        self.state = state

    def __repr__(self) -> str:
        state = self.state
        vote = "nothing" if state.value is None else f"{state.value!r} in {state.accepted}"
        return f"<Acceptor promised={state.promised} accepted {vote}>"

    def receive(self, message: Prepare | Accept) -> Answer:
        """A message again gives the same answer again: replies get lost, and proposers ask anew."""
        if self._is_too_old(message.ballot):
            return Answer(None, Refused(message.ballot, self.state.promised))
        before = self.state
        match message:
            case Prepare(ballot):
                self.state = AcceptorState(ballot, before.accepted, before.value)
                reply: Promise | Accepted = Promise(ballot, before.accepted, before.value)
            case Accept(ballot, value):
                assert before.accepted != ballot or before.value == value, f"two values in one ballot: {self} {message}"
                self.state = AcceptorState(ballot, ballot, value)
                reply = Accepted(ballot, value)
        return Answer(None if self.state == before else self.state, reply)

    def _is_too_old(self, ballot: Ballot) -> bool:
        return ballot < self.state.promised


# The learner: knows a value as chosen when a quorum of acceptors accepted it in one and the same ballot. PMS, section 2.3.
# The rule it keeps: votes of different ballots are never added up, not even for the same value, and each acceptor counts once.


class Learner:
    """`chosen` is None until it knows."""

    def __init__(self, acceptors: int) -> None:
        self._quorum = majority(acceptors)
        self._votes: dict[Ballot, set[str]] = {}
        self.chosen: bytes | None = None

    def receive(self, sender: str, message: Accepted) -> None:
        votes = self._votes.setdefault(message.ballot, set())
        votes.add(sender)
        if len(votes) >= self._quorum:
            assert self.chosen in (None, message.value), f"chosen twice: {self.chosen!r}, then {message}"
            self.chosen = message.value
