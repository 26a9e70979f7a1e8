"""Single-decree Paxos: a group chooses one value, once. This is a readable reference for understanding the other engines.

Sources: Lamport, "The Part-Time Parliament" (1998), cited as PTP, and "Paxos Made Simple" (2001), cited as PMS.

A ballot has two phases:

1. Prepare and promise. The proposer learns which value might have been chosen, and the acceptors promise to reject older ballots.
2. Accept and accepted. The proposer proposes that value, or its own value if there is none. Each acceptor accepts the proposal unless it
   has promised a newer ballot.

Messages (defined below). All carry the `ballot` that they refer to.
A ballot consists of a round number and the proposer's ID.
    Prepare (proposer -> acceptors)
        Sent once the proposer's round number is durable, so that the number is never reused.
    Promise (acceptor -> proposer)
        Sent once the promise is durable. `accepted` and `value` are the ballot and the value of the acceptor's last vote.
    Accept (proposer -> acceptors)
        Sent once a quorum has promised. All acceptors receive the same `value`.
    Accepted (acceptor -> learners)
        Sent once the vote for `value` is durable.
    Refused (acceptor -> proposer)
        Reports that the acceptor has promised the newer ballot `promised`. This message only saves the proposer a timeout.

Persistent state: an acceptor's (promised, accepted, value), and a proposer's round.

Invariants: an acceptor votes once per ballot, and each ballot has one value. That value is safe, which means that no other value was or can
be chosen in an older ballot. At most one value is therefore ever chosen. A promised ballot never decreases, even across restarts.

Progress is not guaranteed (Fischer, Lynch, Paterson 1985), because two proposers can preempt each other's phase 1 forever.
tests/deterministic/protocols/textbook/paxos_duel.txt shows this livelock and both remedies: a random backoff after a refusal, and a single
distinguished proposer.

Paxos chooses one value rather than a log, so it does not implement `Core`. Multi-Paxos builds a log from it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from quorate.protocols.shared.quorum import majority

# The messages between proposers, acceptors and learners (PMS, section 2.2). Ballots are totally ordered, and no two proposers share one,
# because each ballot includes its proposer's numeric ID.


class Ballot(NamedTuple):
    """A ballot, which compares by round and then by node. Two nodes in the same round have different ballots."""

    round: int
    node: int

    def __str__(self) -> str:
        return f"{self.round}.{self.node}"


NO_BALLOT = Ballot(0, 0)
"""A placeholder ballot that is lower than every real ballot."""


@dataclass(frozen=True, slots=True)
class Prepare:
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Promise:
    """Phase 1b. If the acceptor has not accepted anything yet, `accepted` is `NO_BALLOT` and `value` is None."""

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
    """Rejects `ballot` because the acceptor has promised the higher ballot `promised`."""

    ballot: Ballot
    promised: Ballot


# The proposer asks a quorum which value may have been chosen, and proposes that value or else its own (PMS, section 2.2, P2c).
# Its round is durable before a Prepare is sent, so it never reuses a ballot after a restart. It proposes only one value per ballot.


# The maximum backoff, in ticks. At this length, even many proposers rarely collide.
BACKOFF_TICKS_MAX = 64

# The upper bound of the first backoff, in ticks. This is about the time that both phases of a ballot take.
BACKOFF_TICKS_FIRST = 4


class Proposer:
    """Tries to get its value chosen, starting with round `durable_round` + 1. `number` is an ID that must be unique among the proposers.

    With `rng`, the proposer uses randomized exponential backoff after a refusal, which stops two proposers from preempting each other
    forever. Without `rng`, the proposer retries immediately. A node that is not the distinguished proposer simply does not call `begin`.
    Messages may be lost, so call `begin` again after a timeout.
    """

    def __init__(self, number: int, acceptors: Sequence[str], value: bytes, *, durable_round: int = 0, rng: Random | None = None) -> None:
        self.number = number
        self.acceptors = tuple(acceptors)
        self.value = value
        self.round = durable_round
        self.ballot = NO_BALLOT
        """The latest ballot that this proposer has started since its last restart. Responses to a ballot from before the restart are
        ignored.
        """
        self._rng = rng
        self._promises: dict[str, Promise] = {}
        self._accepted: set[str] = set()
        self._proposal: Accept | None = None
        self._seen = durable_round
        """The highest round seen so far, from this proposer or any other."""
        self._refusals = 0
        self._wait = 0
        self.chosen: bytes | None = None

    def __repr__(self) -> str:
        phase = "done" if self.chosen is not None else 2 if self._proposal else 1 if self.ballot != NO_BALLOT else 0
        return f"<Proposer {self.number} ballot={self.ballot} phase={phase}>"

    def begin(self) -> Prepare:
        """Starts the next ballot. The caller makes `self.round` durable, and then sends the result to all acceptors."""
        self.round = self._seen = self._seen + 1
        self.ballot = Ballot(self.round, self.number)
        self._promises, self._accepted, self._proposal, self._wait = {}, set(), None, 0
        return Prepare(self.ballot)

    def receive(self, sender: str, message: Promise | Accepted | Refused) -> Prepare | Accept | None:
        """Returns the message to send to all acceptors, if any. As in `begin`, a Prepare may be sent only after `self.round` is durable."""
        if self.chosen is not None or message.ballot != self.ballot or sender not in self.acceptors:
            return None  # A response to a previous ballot.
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
        """Advances time by one tick. When the backoff has expired, it starts the next ballot and returns the `Prepare` to send."""
        if self.chosen is None and self._wait:
            self._wait -= 1
            if not self._wait:
                return self.begin()
        return None

    def _is_quorum(self, count: int) -> bool:
        """Returns True if the given number of acceptors is a quorum. Any two quorums share an acceptor, so a proposer always learns what an
        earlier ballot might have chosen.
        """
        return count >= majority(len(self.acceptors))

    def _value_to_propose(self) -> bytes:
        """Returns the value of the highest-ballot vote in the quorum, or the proposer's own value if no member of the quorum has voted."""
        newest = max(self._promises.values(), key=lambda promise: promise.accepted)
        return self.value if newest.value is None else newest.value

    def _on_refused(self, message: Refused) -> Prepare | None:
        self._seen = max(self._seen, message.promised.round)
        if self._rng is None:
            return self.begin()
        self._wait = self._rng.randint(1, min(BACKOFF_TICKS_FIRST << self._refusals, BACKOFF_TICKS_MAX))
        self._refusals += 1
        return None


# The acceptor votes at most once per ballot, and never in a ballot older than its promise (PMS, section 2.2, P1a).
# Whatever a reply states must be durable before the reply is sent. The acceptor therefore returns the state to write together with the
# reply to send afterwards, and a crash before the write completes loses both.


@dataclass(frozen=True, slots=True)
class AcceptorState:
    """The persistent state of an acceptor."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    value: bytes | None = None


FRESH = AcceptorState()


@dataclass(frozen=True, slots=True)
class AcceptorResult:
    """The result of handling a message. The caller first writes the state in `write` to disk, unless it is None, and then sends the reply.

    A `Promise` or `Refused` goes to the proposer, and an `Accepted` goes to all learners.
    """

    write: AcceptorState | None
    reply: Promise | Accepted | Refused


class Acceptor:
    """One acceptor, either new or recovered from its persistent state."""

    def __init__(self, state: AcceptorState = FRESH) -> None:
        self.state = state

    def __repr__(self) -> str:
        state = self.state
        vote = "nothing" if state.value is None else f"{state.value!r} in {state.accepted}"
        return f"<Acceptor promised={state.promised} accepted {vote}>"

    def receive(self, message: Prepare | Accept) -> AcceptorResult:
        """Handles a message. A duplicate gets the same reply, because replies may be lost and proposers retry."""
        if self._is_too_old(message.ballot):
            return AcceptorResult(None, Refused(message.ballot, self.state.promised))
        before = self.state
        match message:
            case Prepare(ballot):
                self.state = AcceptorState(ballot, before.accepted, before.value)
                reply: Promise | Accepted = Promise(ballot, before.accepted, before.value)
            case Accept(ballot, value):
                assert before.accepted != ballot or before.value == value, f"two values in one ballot: {self} {message}"
                self.state = AcceptorState(ballot, ballot, value)
                reply = Accepted(ballot, value)
        return AcceptorResult(None if self.state == before else self.state, reply)

    def _is_too_old(self, ballot: Ballot) -> bool:
        return ballot < self.state.promised


# The learner considers a value chosen once a quorum of acceptors has accepted it in the same ballot (PMS, section 2.3).
# Votes from different ballots are never added together, even for the same value, and each acceptor counts once.


class Learner:
    """Learns the chosen value. `chosen` is None until that value is known."""

    def __init__(self, acceptors: int) -> None:
        self._quorum = majority(acceptors)
        self._votes: dict[Ballot, set[str]] = {}
        self.chosen: bytes | None = None

    def receive(self, sender: str, message: Accepted) -> None:
        votes = self._votes.setdefault(message.ballot, set())
        votes.add(sender)
        if len(votes) >= self._quorum:
            assert self.chosen in (None, message.value), (
                f"two different values were chosen: first {self.chosen!r}, and then the value in {message}"
            )
            self.chosen = message.value
